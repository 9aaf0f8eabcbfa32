package server

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// startVersion starts a node whose binary supports cluster versions up to newest. If before is set,
// it reuses that node's directory. Otherwise it joins the other nodes with a new directory.
func startVersion(t *testing.T, newest version.Cluster, before *testNode, others ...*testNode) *testNode {
	t.Helper()
	cfg := testConfig(t)
	if before != nil {
		cfg = before.cfg
	}
	if len(others) > 0 {
		cfg.Init, cfg.Join = false, []string{others[0].cfg.Listen}
	}
	stableLeases(&cfg)
	cfg.Newest = newest
	return run(t, cfg)
}

// In a rolling upgrade, the version rises on request once the last binary is replaced. From then
// on, old binaries are rejected everywhere.
func TestTheVersionRisesAfterTheLastUpgradeAndLocksOutOldBinaries(t *testing.T) {
	t.Parallel()
	first := startVersion(t, 1, nil)
	second := startVersion(t, 1, nil, first)
	second.end()
	second = startVersion(t, 2, second)
	second.n.reporter.requestVersion(2)
	if v := second.n.store.Identity().Version(); v != 1 {
		t.Fatalf("version %d, although the first node supports only 1", v)
	}
	first.end()
	first = startVersion(t, 2, first)
	second.raise(t, 2)
	first.at(t, 2)

	third := startVersion(t, 1, nil, first)
	if third.n != nil || !strings.Contains(third.err.Error(), "binary is too old") {
		t.Errorf("an old binary joined, or exited with %v", third.err)
	}
	second.end()
	cfg := second.cfg
	cfg.Newest = 1
	if _, err := New(cfg); !errors.Is(err, store.ErrNewerVersion) {
		t.Errorf("an old binary opened the directory: %v", err)
	}
	if back := startVersion(t, 2, second); back.n == nil {
		t.Errorf("the new binary no longer starts: %v", back.err)
	}
}

// If a node was down while the version was raised, an old binary can still open its directory. The
// node then stops when it receives the driver's reply.
func TestAnOldBinaryThatMissedTheUpgradeStops(t *testing.T) {
	t.Parallel()
	first := startVersion(t, 1, nil)
	second := startVersion(t, 2, nil, first)
	third := startVersion(t, 2, nil, first)
	first.healthy(t, 3, 0)
	third.end()
	first.end()
	first = startVersion(t, 2, first)
	second.raise(t, 2)
	first.at(t, 2)

	third = startVersion(t, 1, third)
	if third.n != nil || !errors.Is(third.err, store.ErrNewerVersion) {
		t.Errorf("the old binary is serving, or exited with %v", third.err)
	}
}

// at waits until the node has persisted a cluster version.
func (r *testNode) at(t *testing.T, v version.Cluster) {
	t.Helper()
	wait.For(t, fmt.Sprintf("%v to reach version %d", r.n.self, v), func() bool { return r.n.store.Identity().Allows(v) })
}

// raise repeats a request for a cluster version, as a client would, until the node has reached it.
func (r *testNode) raise(t *testing.T, v version.Cluster) {
	t.Helper()
	wait.For(t, fmt.Sprintf("%v to be granted version %d", r.n.self, v), func() bool {
		r.n.reporter.requestVersion(v)
		return r.n.store.Identity().Allows(v)
	})
}
