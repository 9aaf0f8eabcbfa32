package multiraft

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// withAbsentNode returns groups that node 1 leads, some time after node 3 has crashed.
func withAbsentNode(t *testing.T, groups int, retain time.Duration) (*leases, []*machine) {
	t.Helper()
	l := newLeases(t, 3, func(cfg *Config) { cfg.TruncateEntries, cfg.RetainFor = 4, retain })
	var leaders []*machine
	for i := range ids.RangeID(groups) {
		l.bootstrap(7+i, 1, 2, 3)
		leaders = append(leaders, l.lead(7+i, 1))
	}
	l.pass(time.Second)
	l.nodes[3].crash()
	writeSlowly(l, leaders[0], "early", 40)
	return l, leaders
}

func writeKiB(l *leases, m *machine, times, kib int) {
	for range times {
		l.put(m, fmt.Sprint(m.index, strings.Repeat("x", kib<<10)))
		l.pass(10 * time.Millisecond)
	}
}

func TestOnlyANodeThatReturnsTooLateNeedsASnapshot(t *testing.T) {
	t.Parallel()
	for retain, snapshots := range map[time.Duration]uint64{time.Minute: 0, 4 * time.Second: 1} {
		l, leaders := withAbsentNode(t, 1, retain)
		leaders[0].do(func() { leaders[0].g.TransferLeader(2) })
		l.pass(time.Second)
		next := l.nodes[2].machines[7]
		writeKiB(l, next, 20, 1)
		if l.pass(3 * time.Second); next.g.Progress()[2].Behind == 0 {
			t.Errorf("the absent replica is not behind: %+v", next.g.Progress())
		}
		l.nodes[3].restart()
		l.pass(3 * time.Second)
		l.agree(7, 1, 2, 3)
		if got := l.nodes[3].machines[7].restored; got != snapshots || next.g.Progress()[2].Behind != 0 {
			t.Errorf("retained for %v: %d snapshots, and %+v", retain, got, next.g.Progress())
		}
		if safe := leaders[0].g.truncation.safe; snapshots == 0 && safe != next.index {
			t.Errorf("a follower still retains entries %d to %d", safe, next.index)
		}
	}
}

func TestOldEntriesAreReadInTheBackgroundAndShareOneWindow(t *testing.T) {
	t.Parallel()
	const groups, entries, kib = 20, 10, 50
	l, leaders := withAbsentNode(t, groups, time.Minute)
	for _, m := range leaders {
		writeKiB(l, m, entries, kib)
	}
	sent, stalled := 0, false
	l.drop = func(from, to ids.NodeID, m *Message) bool {
		if to == 3 && len(m.Raft.GetEntries()) > 0 {
			sent += messageBytes(m.Raft)
		}
		return stalled && from == 3 && m.Raft.GetType() == raftpb.MsgAppResp
	}
	l.nodes[1].holdJobs = true
	l.nodes[3].restart()
	if l.pass(2 * time.Second); sent > 0 || len(l.nodes[1].jobs) == 0 {
		t.Fatalf("%d bytes were sent without a background read", sent)
	}
	l.nodes[1].holdJobs, stalled = false, true
	if l.pass(2 * time.Second); sent == 0 || sent > catchUpWindow*5/4 {
		t.Fatalf("%d bytes are in flight", sent)
	}
	stalled = false
	l.pass(3 * time.Second)
	for _, m := range leaders {
		l.agree(m.g.cfg.Range, 1, 2, 3)
	}
	if missed := groups * entries * kib << 10; sent > missed*11/10 {
		t.Errorf("%d bytes were sent for %d missed", sent, missed)
	}
}

func TestCatchUpSurvivesLostAppends(t *testing.T) {
	t.Parallel()
	l, leaders := withAbsentNode(t, 1, time.Minute)
	writeKiB(l, leaders[0], 40, 50)
	seen := 0
	l.drop = func(_, to ids.NodeID, m *Message) bool {
		if to != 3 || len(m.Raft.GetEntries()) == 0 {
			return false
		}
		seen++
		return seen%3 == 0
	}
	l.nodes[3].restart()
	l.pass(20 * time.Second)
	if l.agree(7, 1, 2, 3); l.nodes[3].machines[7].restored > 0 {
		t.Error("the node needed a snapshot")
	}
}

// Each log stays far below its own limit. Only the entries of a tiny log are rewritten.
func TestANodeThatStaysAwayDoesNotFillTheJournal(t *testing.T) {
	t.Parallel()
	const budget = 4 << 20 // of a simulated store
	l, leaders := withAbsentNode(t, 11, time.Hour)
	leaders[0].g.cfg.Size = func() int64 { return 64 << 20 }
	for range 40 {
		for _, m := range leaders[1:] {
			writeKiB(l, m, 1, 25)
		}
		for _, n := range []*node{l.nodes[1], l.nodes[2]} {
			if err := errors.Join(n.store.Flush(), n.store.DeleteObsoleteSegments()); err != nil {
				t.Fatal(err)
			}
			n.host.RewriteOldEntries()
		}
	}
	for _, n := range []*node{l.nodes[1], l.nodes[2]} {
		retained, written := int64(0), n.store.Metrics().WALBytes
		for _, m := range n.machines {
			retained += m.g.log.Bytes()
		}
		if retained > budget || written > 11<<20 {
			t.Errorf("the logs have %d bytes, and %d were written", retained, written)
		}
	}
	l.nodes[3].restart()
	l.pass(5 * time.Second)
	for _, m := range leaders {
		l.agree(m.g.cfg.Range, 1, 2, 3)
	}
	if l.nodes[3].machines[7].restored > 0 {
		t.Error("a large range needed a snapshot for the few bytes that it missed")
	}
}

func TestTimeSpentQuiescentDoesNotCountAsAbsence(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, func(cfg *Config) { cfg.TruncateEntries, cfg.RetainFor = 4, 20*time.Second })
	l.bootstrap(7, 1, 2, 3)
	m := l.lead(7, 1)
	l.pass(30 * time.Second)
	l.nodes[3].crash()
	l.pass(5 * time.Second)
	writeKiB(l, m, 20, 1)
	l.nodes[3].restart()
	l.pass(3 * time.Second)
	if l.agree(7, 1, 2, 3); l.nodes[3].machines[7].restored > 0 {
		t.Error("the node needed a snapshot")
	}
}

// A node can return while a leader that has found it absent is still unloading.
func TestEachAbsenceOfANodeIsTimedSeparately(t *testing.T) {
	t.Parallel()
	const retain = 4 * time.Second
	l, leaders := withAbsentNode(t, 1, retain)
	awaited := func() bool { g := leaders[0].g; return g.host.awaits(&g.peers[2]) }
	for round := range 2 {
		if l.pass(retain); !awaited() {
			t.Errorf("absence %d has timed out at once", round)
		}
		if l.pass(retain); awaited() {
			t.Errorf("absence %d does not time out", round)
		}
		l.nodes[3].restart()
		if l.pass(retain); !awaited() {
			t.Errorf("absence %d has not ended", round)
		}
		l.nodes[3].crash()
	}
}

func TestReplicasThatHaltWhileTheyCatchUpDoNotHoldUpTheOthers(t *testing.T) {
	t.Parallel()
	const groups = 25
	l, leaders := withAbsentNode(t, groups, time.Minute)
	for _, m := range leaders {
		writeKiB(l, m, 10, 50)
	}
	l.nodes[1].holdJobs = true
	l.nodes[3].restart()
	l.pass(2 * time.Second)
	healthy := leaders[groups-1].g.cfg.Range
	for _, leader := range leaders[:groups-1] {
		m := l.nodes[3].machines[leader.g.cfg.Range]
		m.do(func() { m.g.halt("test", ErrStopped) })
	}
	l.nodes[1].holdJobs = false
	l.pass(4 * time.Second) // far less than maxFetchTicks
	l.agree(healthy, 1, 2, 3)
}
