package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/admin"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// The helpers in this file run real nodes in the test process.

// testConfig returns the binary's defaults, with the differences that a test needs.
func testConfig(t *testing.T) Config {
	cfg := DefaultConfig()
	cfg.Data, cfg.Listen, cfg.HTTP = t.TempDir()+"/d", "127.0.0.1:0", "127.0.0.1:0"
	cfg.Init, cfg.ForceInit = true, true             // without the wait for another cluster
	cfg.CacheBytes, cfg.RowCacheBytes = 8<<20, 1<<20 // dozens of nodes share the process
	cfg.DrainTimeout = time.Second                   // a node without a quorum drains in vain
	cfg.Machine.CPUFiles = fstest.MapFS{}            // a busy test machine raises no alarms
	return cfg
}

// An option adjusts the configuration of a test node.
type option = func(*Config)

// stableLeases keeps scheduling delays from ending node support.
func stableLeases(cfg *Config) {
	cfg.SupportDuration, cfg.SupportInterval = maxSupport, 100*time.Millisecond
}

// fastPlacement speeds up consistency checks and leader balancing. A node can receive leaders once
// it has been up for twice suspectAfter.
func fastPlacement(cfg *Config) { cfg.CheckEvery, cfg.suspectAfter = time.Second, 2*time.Second }

// stoppedClock keeps a time limit from expiring, so that a test does not depend on the machine's
// speed.
func stoppedClock() time.Time { return time.Time{} }

// testNode is one incarnation of a node.
type testNode struct {
	*admin.Service // this field and n are nil until run sees that the node is ready
	n              *node
	server         *Server
	cfg            Config // config for restarting the node at the same addresses
	log            *logLines
	stop           context.CancelFunc
	ready          chan struct{}
	ended          chan struct{}
	err            error // result of Run; valid once ended is closed
}

// launch starts a node, which runs until the test ends. It calls prepare before Run.
func launch(t *testing.T, cfg Config, prepare ...func(*Server)) *testNode {
	t.Helper()
	r := &testNode{log: &logLines{}, ready: make(chan struct{}), ended: make(chan struct{})}
	cfg.Logger = slog.New(slog.NewTextHandler(r.log, nil))
	cfg.Ready = func(Info) { close(r.ready) }
	cfg.adminClock = stoppedClock
	if strings.HasSuffix(cfg.Listen, ":0") { // reserve the addresses for restarts
		addresses := testport.Draw(t, 2)
		cfg.Listen, cfg.HTTP = addresses[0], addresses[1]
	}
	s, err := New(cfg)
	noErrors(t, err)
	for _, f := range prepare {
		f(s)
	}
	ctx, cancel := context.WithCancel(context.Background())
	r.server, r.cfg, r.stop = s, cfg, cancel
	go func() {
		r.err = s.Run(ctx)
		close(r.ended)
	}()
	t.Cleanup(func() {
		if n := s.node.Load(); n != nil && ctx.Err() == nil && !n.isDecommissioned() {
			s.skipHandover.Store(true) // the whole cluster is about to stop
		}
		r.end()
		if isClosed(r.ready) && r.err != nil && !errors.Is(r.err, ErrDiverged) {
			t.Errorf("a node failed: %v", r.err)
		}
		if t.Failed() {
			t.Logf("the node at %s exited with %v:\n%s", cfg.Listen, r.err, r.log.b.String())
		}
	})
	return r
}

// run starts a node, and waits until it is ready or has exited.
func run(t *testing.T, cfg Config) *testNode {
	t.Helper()
	r := launch(t, cfg)
	wait.For(t, "the node to start", func() bool { return isClosed(r.ready) || isClosed(r.ended) })
	if isClosed(r.ready) {
		r.n = r.server.node.Load()
		r.Service = r.n.admin
	}
	return r
}

// startNode adds a node to a cluster, or bootstraps one if cluster is empty.
func startNode(t *testing.T, cluster []*testNode, opts ...option) *testNode {
	t.Helper()
	cfg := testConfig(t)
	if len(cluster) > 0 {
		cfg.Init, cfg.Join = false, []string{cluster[0].cfg.Listen}
	}
	for _, o := range opts {
		o(&cfg)
	}
	r := run(t, cfg)
	if r.n == nil {
		t.Fatalf("the node exited before it was ready: %v", r.err)
	}
	return r
}

// startCluster starts a cluster of count nodes.
func startCluster(t *testing.T, count int, opts ...option) (nodes []*testNode) {
	t.Helper()
	for range count {
		nodes = append(nodes, startNode(t, nodes, opts...))
	}
	return nodes
}

// startNodes is startCluster with the options that most tests need.
func startNodes(t *testing.T, count int) []*testNode {
	t.Helper()
	return startCluster(t, count, stableLeases, fastPlacement)
}

// end stops the node gracefully, and waits for it to exit.
func (r *testNode) end() {
	r.stop()
	<-r.ended
}

// openClient returns a client of a cluster without TLS.
func openClient(t *testing.T, nodes ...*testNode) *client.Client {
	t.Helper()
	var endpoints []string
	for _, r := range nodes {
		endpoints = append(endpoints, r.cfg.Listen)
	}
	c, err := client.Open(t.Context(), endpoints)
	noErrors(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// eventually is wait.NoError for calls that take a context.
func eventually(t *testing.T, what string, f func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	var last error
	wait.NoError(t, what, func() error {
		// An attempt that is interrupted by the deadline would hide the real error.
		if err := f(ctx); err == nil || last == nil || ctx.Err() == nil {
			last = err
		}
		return last
	})
}

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

func noErrors(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func userKey(key string) []byte { return kv.UserKey(nil, []byte(key)) }

// split splits the user keyspace into count ranges.
func (r *testNode) split(t *testing.T, count int) {
	t.Helper()
	for i := 1; i < count; i++ {
		key := userKey(fmt.Sprintf("k%02d", i))
		eventually(t, "split", func(ctx context.Context) error {
			if _, err := r.SplitRange(ctx, &adminpb.SplitRangeRequest{Key: key}); err == nil {
				return nil
			}
			list, err := r.ListRanges(ctx, &adminpb.ListRangesRequest{Start: key})
			if err == nil && len(list.GetRanges()) > 0 &&
				bytes.Equal(list.GetRanges()[0].GetDescriptor_().GetStart(), key) {
				return nil // an attempt succeeded, but its reply was lost
			}
			return fmt.Errorf("%s is not a boundary: %w", key, err)
		})
	}
}

// healthy waits until the status has no problems, and every range has the given number of voters.
// No voter may be on the node whose ID is without.
func (r *testNode) healthy(t *testing.T, voters int, without uint64) {
	t.Helper()
	eventually(t, "healthy", func(ctx context.Context) error {
		s, err := r.Status(ctx, &adminpb.StatusRequest{})
		if err != nil || len(s.GetProblems()) > 0 {
			return fmt.Errorf("problems %q: %w", s.GetProblems(), err)
		}
		list, err := r.ListRanges(ctx, &adminpb.ListRangesRequest{})
		if err != nil {
			return err
		}
		if gap := untiled(list.GetRanges()); gap != "" {
			return errors.New(gap)
		}
		for _, i := range list.GetRanges() {
			found := 0
			for _, p := range i.GetDescriptor_().GetReplicas() {
				if p.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_VOTER && p.GetNodeId() != without {
					found++
				}
			}
			if found != voters || len(i.GetDescriptor_().GetReplicas()) != voters {
				return fmt.Errorf("range %v", i)
			}
		}
		return nil
	})
}

// untiled describes the first gap or overlap between the ranges, or returns "".
func untiled(ranges []*adminpb.RangeInfo) string {
	at := []byte{kv.SystemPrefix}
	for _, i := range ranges {
		d := i.GetDescriptor_()
		if !bytes.Equal(d.GetStart(), at) {
			return fmt.Sprintf("r%d starts at %q, but the previous range ends at %q",
				d.GetRangeId(), d.GetStart(), at)
		}
		at = d.GetEnd()
	}
	if !bytes.Equal(at, []byte{kv.EndPrefix}) {
		return fmt.Sprintf("the last range ends at %q", at)
	}
	return ""
}

// leads returns the number of ranges that the node leads.
func (r *testNode) leads() int {
	_, leaders := r.n.table.Counts()
	return leaders
}

// open returns a client of one node without TLS.
func (r *testNode) open(t *testing.T) *client.Client {
	t.Helper()
	return openClient(t, r)
}
