package server

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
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

// checkConformance starts the checks in parallel. They count the replicas that their nodes load.
func checkConformance(t *testing.T, opts ...option) (loads *atomic.Uint64) {
	if testing.Short() {
		t.Skip("starts real nodes")
	}
	loads = new(atomic.Uint64)
	for name, check := range map[string]func(*testing.T, *client.Client){
		"Conflicts":    conformance.Conflicts,
		"Counters":     conformance.Counters,
		"Expiry":       conformance.Expiry,
		"Past":         conformance.Past,
		"Refusals":     conformance.Refusals,
		"Transactions": conformance.Transactions,
		"Watches":      conformance.Watches,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			nodes := startCluster(t, 3, opts...)
			// A change of replicas outdates the client's range cache, which costs a read-only
			// transaction an attempt, and the checks count attempts.
			nodes[0].healthy(t, 3, 0)
			check(t, openClient(t, nodes...))
			for _, r := range nodes {
				loads.Add(r.n.table.Counters().Loads)
			}
		})
	}
	for name, check := range map[string]func(*testing.T, *client.Client, conformance.Nodes){
		"Failover":      conformance.Failover,
		"WatchFailover": conformance.WatchFailover,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			nodes := startCluster(t, 3, opts...)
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
