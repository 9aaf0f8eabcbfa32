package server

import (
	"context"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/test/conformance"
)

// realNodes implements conformance.Nodes.
type realNodes struct {
	t     *testing.T
	nodes []*testNode
}

// Stop implements conformance.Nodes.
func (c realNodes) Stop(node int) { c.nodes[node-1].end() }

// Restart implements conformance.Nodes.
func (c realNodes) Restart(node int) error {
	c.nodes[node-1] = launch(c.t, c.nodes[node-1].cfg)
	return nil
}

func TestRealNodesConform(t *testing.T) {
	t.Parallel()
	checkConformance(t)
}

// Ranges sleep whenever they have been idle for a few milliseconds.
func TestRealNodesConformWithDormantRanges(t *testing.T) {
	t.Parallel()
	loads := checkConformance(t, func(cfg *Config) {
		cfg.MaxLoadedReplicas, cfg.MaintainEvery = 1, 10*time.Millisecond
	})
	t.Cleanup(func() {
		if loads.Load() == 0 {
			t.Error("no check has met a dormant range")
		}
	})
}

// skewedClocks sets each further node's clock back by 5 ms more. None is ahead of the test's clock,
// by which some checks read.
func skewedClocks() option {
	var behind time.Duration
	return func(cfg *Config) {
		shift := -behind
		behind += 5 * time.Millisecond
		cfg.Machine.Clock = func() *osclock.Clock {
			return osclock.NewShifted(func() time.Duration { return shift })
		}
	}
}

// startFiveNodes starts a cluster whose user keys are on nodes 3 to 5, and whose fastest clock is
// therefore on a node without them. Placement is paused: a change of replicas outdates the client's
// range cache, which costs a read-only transaction an attempt, and the checks count attempts.
func startFiveNodes(t *testing.T, opts []option) []*testNode {
	nodes := startCluster(t, 3, opts...)
	nodes[0].healthy(t, 3, 0)
	eventually(t, "placement to pause", func(ctx context.Context) error {
		_, err := nodes[0].Pause(ctx, &adminpb.PauseRequest{Paused: true})
		return err
	})
	nodes = append(nodes, startNode(t, nodes, opts...), startNode(t, nodes, opts...))
	nodes[0].relocate(t, 2, 3, 4, 5)
	return nodes
}

// checkConformance starts the checks on nodes whose clocks differ. They count the replicas that
// the nodes load.
func checkConformance(t *testing.T, opts ...option) (loads *atomic.Uint64) {
	if testing.Short() {
		t.Skip("starts real nodes")
	}
	loads = new(atomic.Uint64)
	t.Run("FiveNodes", func(t *testing.T) {
		t.Parallel()
		nodes := startFiveNodes(t, slices.Concat(opts, []option{skewedClocks()}))
		checks := map[string]func(*testing.T, *client.Client){
			"Conflicts":    conformance.Conflicts,
			"Counters":     conformance.Counters,
			"Expiry":       conformance.Expiry,
			"Past":         conformance.Past,
			"Refusals":     conformance.Refusals,
			"Transactions": conformance.Transactions,
			"Watches":      conformance.Watches,
		}
		for _, name := range slices.Sorted(maps.Keys(checks)) {
			t.Run(name, func(t *testing.T) { checks[name](t, openClient(t, nodes...)) })
		}
		t.Run("Delimiters", func(t *testing.T) { conformance.Delimiters(t, openClient(t, nodes...), 1) })
		t.Run("Current", func(t *testing.T) {
			conformance.Current(t, openClient(t, nodes...), openClient(t, nodes...))
		})
		for _, r := range nodes {
			loads.Add(r.n.table.Counters().Loads)
		}
	})
	for name, check := range map[string]func(*testing.T, *client.Client, conformance.Nodes){
		"Failover":      conformance.Failover,
		"WatchFailover": conformance.WatchFailover,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// These checks stop a majority of the replicas by their numbers.
			nodes := startCluster(t, 3, slices.Concat(opts, []option{skewedClocks()})...)
			check(t, openClient(t, nodes...), realNodes{t, nodes})
		})
	}
	t.Run("TooOld", func(t *testing.T) {
		t.Parallel()
		r := startNode(t, nil, append(opts, func(cfg *Config) { cfg.GCWindow = 100 * time.Millisecond })...)
		conformance.TooOld(t, r.open(t))
	})
	return loads
}
