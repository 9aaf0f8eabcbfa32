package multiraft

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

func TestTruncationKeepsWhatALiveFollowerNeeds(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(cfg *Config) { cfg.TruncateEntries = 8 })
	c.bootstrap(7, 1, 2, 3)
	m := c.elect(7, 1)
	// Node 3 responds to heartbeats but receives no entries.
	c.drop = func(_, to ids.NodeID, msg *Message) bool {
		return to == 3 && msg.Raft.GetType() == raftpb.MsgApp
	}
	for i := range 40 {
		m.put(fmt.Sprint(i))
		c.tick(1)
	}
	for _, id := range c.order[:2] {
		if first := c.nodes[id].machines[7].status().FirstIndex; first > startIndex+3 {
			t.Fatalf("node %d truncated its log to %d, dropping entries that node 3 needs", id, first)
		}
	}
	c.drop = nil
	c.tick(4)
	c.agree(7, 1, 2, 3)
	if n := c.nodes[1].host.Metrics().SnapshotsSent; n != 0 {
		t.Fatalf("%d snapshots for a live follower", n)
	}
	for i := range 20 {
		m.put(fmt.Sprint("more", i))
	}
	for _, id := range c.order {
		st := c.nodes[id].machines[7].status()
		if st.Applied-st.FirstIndex > 24 {
			t.Fatalf("node %d kept %d..%d", id, st.FirstIndex, st.Applied)
		}
	}
}

func TestSilentFollowerCatchesUpBySnapshot(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(cfg *Config) { cfg.TruncateEntries = 8 })
	c.bootstrap(7, 1, 2, 3)
	m := c.elect(7, 1)
	c.nodes[3].down = true
	c.tick(activeElections*electionTicks + 2)
	for i := range 30 {
		m.put(fmt.Sprint(i))
	}
	if st := m.status(); st.FirstIndex < st.Applied-16 {
		t.Fatalf("the dead follower prevents log truncation: %+v", st)
	}
	c.nodes[3].down = false
	c.tick(10)
	c.agree(7, 1, 2, 3)
	if got := c.nodes[3].machines[7].restored; got != 1 {
		t.Fatalf("restored %d times", got)
	}
}

func TestNewLeaderDoesNotTruncateUntilAllRespond(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(cfg *Config) { cfg.TruncateEntries = 8 })
	c.bootstrap(7, 1, 2, 3)
	m := c.elect(7, 1)
	c.drop = func(_, to ids.NodeID, _ *Message) bool { return to == 3 }
	for i := range 20 {
		m.put(fmt.Sprint(i))
	}
	m.do(func() { m.g.TransferLeader(2) })
	m2 := c.elect(7, 2)
	for i := range 20 {
		m2.put(fmt.Sprint("n", i))
	}
	if st := m2.status(); st.FirstIndex > startIndex+3 {
		t.Fatalf("log truncated to %d by a leader that has no response from node 3", st.FirstIndex)
	}
	c.drop = nil
	c.tick(30)
	c.agree(7, 1, 2, 3)
	for _, id := range c.order {
		if n := c.nodes[id].host.Metrics().SnapshotsSent; n != 0 {
			t.Fatalf("node %d sent %d snapshots", id, n)
		}
	}
}

func TestOversizedLogIsTruncatedRegardless(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(cfg *Config) { cfg.MaxLogBytes = 16 << 10 })
	c.bootstrap(7, 1, 2, 3)
	m := c.elect(7, 1)
	c.drop = func(_, to ids.NodeID, msg *Message) bool {
		return to == 3 && msg.Raft.GetType() == raftpb.MsgApp
	}
	for i := range 40 {
		m.put(strings.Repeat("x", 1000) + fmt.Sprint(i))
		c.tick(1)
	}
	for _, id := range c.order[:2] {
		if size := c.nodes[id].machines[7].g.log.Bytes(); size > followerLogFactor*16<<10+2000 {
			t.Fatalf("node %d keeps %d bytes of log", id, size)
		}
	}
	c.drop = nil
	c.tick(10)
	c.agree(7, 1, 2, 3)
	if n := c.nodes[1].host.Metrics(); n.SnapshotsSent != 1 || n.ForcedTruncations == 0 {
		t.Fatalf("metrics %+v", n)
	}
}

func TestTruncationSurvivesACrashOnlyWithItsAppliedState(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *Config) { cfg.TruncateEntries = 4 })
	c.bootstrap(7, 1)
	m := c.elect(7, 1)
	for round := range 10 {
		for i := range 7 {
			m.put(fmt.Sprint(round, " ", i))
		}
		n := c.nodes[1]
		n.crash()
		n.restart()
		c.runUntilIdle()
		m = n.machines[7]
		st := m.status()
		if st.Halted || st.FirstIndex > st.Applied+1 {
			t.Fatalf("round %d: log starts at %d, applied %d", round, st.FirstIndex, st.Applied)
		}
		m = c.elect(7, 1)
	}
	if want := ids.Index(startIndex + 70 + 11); m.status().Applied != want {
		t.Fatalf("applied %d, want %d", m.status().Applied, want)
	}
}

func TestInstallPausesItsGroup(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, nil)
	c.bootstrap(7, 1, 2, 3)
	c.bootstrap(9, 1, 4)
	m := c.elect(7, 1)
	m9 := c.elect(9, 1)
	n := c.nodes[4]
	n.holdJobs = true
	if err := m.change(simple, "l4"); err != nil {
		t.Fatal(err)
	}
	c.tick(4)
	if len(n.jobs) != 1 {
		t.Fatalf("%d installs are pending", len(n.jobs))
	}
	m.put("meanwhile")
	m9.put("another group on the worker") // committing this requires node 4
	f := n.machines[7]
	// A change of term would be written to the log, concurrently with the install.
	heard := len(f.changes)
	m.do(func() { m.g.TransferLeader(2) })
	c.tick(2 * heartbeatTicks) // the new leader's append is refused, its heartbeat is not
	if len(f.changes) != heard {
		t.Fatalf("node 4 was notified of %q during its install", f.changes[heard:])
	}
	if st := f.status(); f.applies != 0 || f.restored != 0 || st.LastIndex != 0 {
		t.Fatalf("the group made progress during the install: %+v", st)
	}
	n.holdJobs = false
	c.runUntilIdle()
	c.tick(4)
	c.agree(7, 1, 2, 3, 4)
	if !slices.Equal(f.installs, []string{"true <nil>"}) {
		t.Fatalf("installs %q", f.installs)
	}
}

func TestARemovedGroupIsDoneWhenItsInstallIs(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, nil)
	c.bootstrap(7, 1, 2, 3)
	m := c.elect(7, 1)
	n := c.nodes[4]
	n.holdJobs = true
	if err := m.change(simple, "l4"); err != nil {
		t.Fatal(err)
	}
	c.tick(4)
	removed := false
	n.host.RemoveGroup(7, func() { removed = true })
	n.poll()
	if removed {
		t.Fatal("the removal finished while the install was still writing")
	}
	// The successor starts only when the install is over.
	next := n.addGroup(GroupConfig{Range: 7, Replica: 104, Peers: peersOf(m.conf)})
	n.poll()
	if next.g.rn != nil {
		t.Fatal("the successor was created during its predecessor's install")
	}
	n.holdJobs = false
	c.runUntilIdle()
	if !removed || next.g.rn == nil {
		t.Fatalf("removed %v, successor created %v", removed, next.g.rn != nil)
	}
	if n.host.installs.Load() != 0 || len(n.host.workers[1].closing) != 0 {
		t.Fatal("leaked")
	}
}

func TestASnapshotThatRaftDoesNotWantIsDiscarded(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, nil)
	c.bootstrap(7, 1, 2, 3)
	m := c.elect(7, 1)
	if err := m.change(simple, "l4"); err != nil {
		t.Fatal(err)
	}
	c.tick(4)
	if len(c.snapshots) != 1 {
		t.Fatalf("%d snapshots sent", len(c.snapshots))
	}
	m.put("a")
	c.snapshots[0]() // the network delivers it once more
	c.runUntilIdle()
	f := c.nodes[4].machines[7]
	if want := []string{"true <nil>", "false <nil>"}; !slices.Equal(f.installs, want) {
		t.Fatalf("installs %q, want %q", f.installs, want)
	}
	c.agree(7, 1, 2, 3, 4)
	if c.nodes[4].host.installs.Load() != 0 {
		t.Fatal("an install was leaked")
	}
}

func TestSnapshotsWaitForTokens(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, func(cfg *Config) { cfg.SnapshotsOut = 1 })
	var leaders []*machine
	for r := ids.RangeID(1); r <= 4; r++ {
		c.bootstrap(r, 1, 2, 3)
		leaders = append(leaders, c.elect(r, 1))
	}
	for _, m := range leaders {
		if err := m.change(simple, "l4"); err != nil {
			t.Fatal(err)
		}
	}
	c.tick(20)
	for r := ids.RangeID(1); r <= 4; r++ {
		c.agree(r, 1, 2, 3, 4)
	}
	if n := c.nodes[1].host.Metrics(); n.SnapshotsSent < 4 || n.SnapshotsOut != 0 {
		t.Fatalf("metrics %+v", n)
	}
}

func TestOverloadDropsDataButNotHeartbeats(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(cfg *Config) { cfg.InboxBytes = 10_000 })
	c.bootstrap(7, 1, 2, 3)
	m := c.elect(7, 1)
	n := c.nodes[2]
	// Tasks fill the inbox of node 2 up to its bound.
	f := n.machines[7]
	ran, accepted := 0, 0
	for range 1000 {
		err := f.g.Enqueue(TaskFunc(func() { ran++ }), 100)
		if errors.Is(err, ErrOverloaded) {
			break
		}
		accepted++
	}
	if accepted == 0 || accepted == 1000 {
		t.Fatalf("%d tasks accepted", accepted)
	}
	dropped := n.host.Metrics().MessagesDropped
	n.host.Receive(Frame{From: 1, Messages: []Message{{Range: 7, Raft: &raftpb.Message{
		Type: raftpb.MsgApp.Enum(), From: new(uint64(1)), To: new(uint64(2)),
		Term: new(uint64(m.ts.Term)), Entries: []*raftpb.Entry{{Data: make([]byte, 100)}},
	}}}})
	if got := n.host.Metrics().MessagesDropped - dropped; got != 1 {
		t.Fatal("an append was accepted over the budget")
	}
	in := n.host.Metrics().MessagesIn
	n.host.Receive(Frame{From: 1, Messages: []Message{{Range: 7, Raft: &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(1)), To: new(uint64(2)),
		Term: new(uint64(m.ts.Term)), Commit: new(uint64(0)),
	}}}})
	c.runUntilIdle()
	if n.host.Metrics().MessagesIn != in+1 {
		t.Fatal("a heartbeat was dropped")
	}
	if ran != accepted || n.host.Metrics().InboxBytes != 0 {
		t.Fatalf("ran %d of %d, %d bytes left", ran, accepted, n.host.Metrics().InboxBytes)
	}
	m.put("a")
	c.agree(7, 1, 2, 3)
}

func TestAnUnreachableNodeIsProbedGroupByGroup(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(cfg *Config) { cfg.Workers = 1 })
	for r := ids.RangeID(1); r <= 3; r++ {
		c.bootstrap(r, 1, 2, 3)
		c.elect(r, 1)
	}
	n := c.nodes[1]
	n.host.Unreachable(2)
	n.poll()
	for r := ids.RangeID(1); r <= 3; r++ {
		if p := n.machines[r].g.Progress(); p[1].State != Probing || p[2].State != Replicating {
			t.Fatalf("range %d: %+v", r, p)
		}
	}
	if len(n.host.workers[0].walks) != 0 {
		t.Fatal("the walk over the groups did not finish")
	}
	c.tick(4)
	for r := ids.RangeID(1); r <= 3; r++ {
		if p := n.machines[r].g.Progress(); p[1].State != Replicating {
			t.Fatalf("range %d is still in the probe state: %+v", r, p)
		}
	}
}

func TestOneTickPerPassAndNoBurst(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *Config) { cfg.Workers = 1 })
	c.bootstrap(7, 1)
	h := c.nodes[1].host
	c.runUntilIdle()
	start := h.workers[0].now
	for range 50 {
		h.Tick()
	}
	if h.Poll(0); h.workers[0].now != start+1 {
		t.Fatalf("%d ticks in a pass", h.workers[0].now-start)
	}
	c.runUntilIdle()
	if got := h.workers[0].now - start; got != maxPendingTicks {
		t.Fatalf("%d ticks after a stall, want %d", got, maxPendingTicks)
	}
}

func TestALogIsKeptForASnapshotInFlight(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, func(cfg *Config) { cfg.TruncateEntries = 8 })
	c.bootstrap(7, 1, 2, 3)
	m := c.elect(7, 1)
	n := c.nodes[4]
	n.holdJobs = true
	if err := m.change(simple, "l4"); err != nil {
		t.Fatal(err)
	}
	c.tick(4)
	if len(m.g.sending) != 1 {
		t.Fatalf("%d snapshots in flight", len(m.g.sending))
	}
	at := m.g.sending[0].index
	// The receiver stays silent for longer than the log is normally retained for a follower.
	c.drop = func(from, to ids.NodeID, _ *Message) bool { return from == 4 || to == 4 }
	c.tick(activeElections*electionTicks + 5)
	for i := range 40 {
		m.put(fmt.Sprint(i))
	}
	if first := m.status().FirstIndex; first > at+1 {
		t.Fatalf("log truncated to %d, the snapshot in flight is at %d", first, at)
	}
	c.drop, n.holdJobs = nil, false
	c.runUntilIdle()
	c.tick(6)
	c.agree(7, 1, 2, 3, 4)
	if sent := c.nodes[1].host.Metrics().SnapshotsSent; sent != 1 {
		t.Fatalf("%d snapshots", sent)
	}
}

// sendingFromLowDisk returns the leader of a large group, whose snapshot node 2 has yet to install.
func sendingFromLowDisk(t *testing.T) (*cluster, *machine) {
	t.Helper()
	c := newCluster(t, 2, func(cfg *Config) { cfg.TruncateEntries, cfg.MaxLogBytes = 4, 1<<10 })
	c.bootstrap(7, 1)
	m := c.elect(7, 1)
	m.g.cfg.Size = func() int64 { return 64 << 20 }
	m.n.runShortOfSpace()
	c.nodes[2].holdJobs = true
	if err := m.change(simple, "l2"); err != nil {
		t.Fatal(err)
	}
	if c.tick(4); len(m.g.sending) != 1 {
		t.Fatalf("%d snapshots in flight", len(m.g.sending))
	}
	return c, m
}

// The writes go on after the transfer, before the leader has heard from the receiver.
func TestALowDiskDoesNotRepeatASnapshot(t *testing.T) {
	t.Parallel()
	for _, silentTicks := range []int{0, 2 * activeElections * electionTicks} {
		c, m := sendingFromLowDisk(t)
		c.drop = func(from, _ ids.NodeID, _ *Message) bool { return from == 2 }
		c.tick(silentTicks)
		for _, installing := range []bool{true, false} {
			c.nodes[2].holdJobs = installing
			for i := range 20 {
				m.put(fmt.Sprintf("%0200d", i))
			}
		}
		c.drop = nil
		c.tick(10)
		c.agree(7, 1, 2)
		if sent := m.n.host.Metrics().SnapshotsSent; sent != 1 {
			t.Errorf("the receiver was silent for %d ticks: %d snapshots", silentTicks, sent)
		}
	}
}

func TestAStuckSnapshotDoesNotFillALowDisk(t *testing.T) {
	t.Parallel()
	const budget, entry = 4 << 20, 100 << 10 // the journal's budget in a simulated store
	c, m := sendingFromLowDisk(t)
	for range budget * 3 / 2 / entry {
		m.put(strings.Repeat("x", entry))
		if err := errors.Join(m.n.store.Flush(), m.n.store.DeleteObsoleteSegments()); err != nil {
			t.Fatal(err)
		}
		m.n.host.RewriteOldEntries()
	}
	if c.runUntilIdle(); m.g.log.Bytes() > budget*9/8 {
		t.Errorf("the log has %d bytes", m.g.log.Bytes())
	}
	c.nodes[2].holdJobs = false
	c.tick(10)
	c.agree(7, 1, 2)
}

func TestALowDiskKeepsNoLongLogForAnAbsentNode(t *testing.T) {
	t.Parallel()
	for _, id := range []ids.NodeID{1, 2} { // the leader, and a follower
		l, leaders := withAbsentNode(t, 1, time.Hour)
		m := l.nodes[id].machines[7]
		m.n.host.cfg.MaxLogBytes, m.g.cfg.Size = 4<<10, func() int64 { return 64 << 20 }
		m.n.runShortOfSpace()
		if writeKiB(l, leaders[0], 30, 1); m.g.log.Bytes() > 10<<10 {
			t.Errorf("node %d keeps %d bytes of log", id, m.g.log.Bytes())
		}
	}
}

// A large group keeps a longer log, since the writes made while a follower restarts or receives a
// snapshot are small compared with its state.
func TestALargeGroupKeepsALongerLog(t *testing.T) {
	t.Parallel()
	for size, snapshots := range map[int64]uint64{0: 1, 8 << 10: 1, 16 << 10: 0} {
		c := newCluster(t, 3, func(cfg *Config) {
			cfg.TruncateEntries, cfg.MaxLogBytes, cfg.RetainFor = 4, 1<<10, time.Minute
		})
		c.bootstrap(7, 1, 2, 3)
		m := c.elect(7, 1)
		m.g.cfg.Size = func() int64 { return size }
		for _, down := range []bool{true, false} {
			c.nodes[3].down = down
			for i := range 2 * activeElections * electionTicks {
				m.put(fmt.Sprintf("%0200d", i))
				c.tick(1)
			}
		}
		c.agree(7, 1, 2, 3)
		sent, kept := c.nodes[1].host.Metrics().SnapshotsSent, m.status().LogBytes
		if sent != snapshots || kept > 2<<10 {
			t.Errorf("state size %d bytes: %d snapshots, %d bytes of log retained", size, sent, kept)
		}
	}
}

// writtenLeader makes some writes to range 7 and returns its leader.
func writtenLeader(t *testing.T) (*leases, *machine) {
	t.Helper()
	l := newLeases(t, 3, nil)
	l.bootstrap(7, 1, 2, 3)
	m := l.lead(7, 1)
	l.pass(time.Second)
	writeSlowly(l, m, "first", 3)
	return l, m
}

// writeSlowly writes every other tick.
func writeSlowly(l *leases, m *machine, name string, times int) {
	for i := range times {
		l.put(m, fmt.Sprint(name, i))
		l.pass(170 * time.Millisecond)
	}
}

// rewriteAt makes another group on a node write until range 7's entries are old, and then rewrites
// them.
func rewriteAt(t *testing.T, l *leases, id ids.NodeID) {
	t.Helper()
	n, r := l.nodes[id], 100+ids.RangeID(id)
	l.bootstrap(r, uint64(id))
	busy := l.lead(r, id)
	for i := 0; !n.machines[7].g.log.HasOld(); i++ {
		if l.put(busy, fmt.Sprint(i, strings.Repeat("x", 20<<10))); i > 1000 {
			t.Fatal("no entries became old")
		}
		if err := errors.Join(n.store.Flush(), n.store.DeleteObsoleteSegments()); err != nil {
			t.Fatal(err)
		}
	}
	n.host.RewriteOldEntries()
	if l.runUntilIdle(); n.machines[7].g.log.HasOld() {
		t.Fatalf("node %d still has old entries", id)
	}
}

func TestOldEntriesThatEverybodyHasAreTruncated(t *testing.T) {
	t.Parallel()
	l, m := writtenLeader(t)
	l.pass(time.Second)
	for _, id := range l.order {
		rewriteAt(t, l, id)
		if st := l.nodes[id].machines[7].status(); st.FirstIndex != m.index+1 {
			t.Errorf("node %d: %+v", id, st)
		}
	}
}

// The leader's safe index ignores a silent replica, but a short log is still retained for it.
func TestRewritingDoesNotForceASnapshotOnAnAbsentReplica(t *testing.T) {
	t.Parallel()
	l, m := writtenLeader(t)
	l.nodes[3].crash()
	had := m.index
	writeSlowly(l, m, "missed", defaultTruncateEntries/2+3)
	for _, id := range []ids.NodeID{1, 2} {
		rewriteAt(t, l, id)
		if st := l.nodes[id].machines[7].status(); st.FirstIndex > had+1 {
			t.Errorf("node %d: %+v, and the absent node has %d", id, st, had)
		}
	}
}

// Before campaigning, Raft reads all entries that were not reported as applied.
func TestParkedReplicaCampaignsAfterItsLogWasRewritten(t *testing.T) {
	t.Parallel()
	l, m := writtenLeader(t)
	slow := l.nodes[3].machines[7]
	slow.notYet = func(p string) bool { return p == "awaited" }
	writeSlowly(l, m, "more", 3)
	l.put(m, "before")
	l.put(m, "awaited")
	l.pass(time.Second)
	heard := ids.Index(slow.g.rn.BasicStatus().Applied)
	if heard >= slow.index {
		t.Fatalf("the setup failed: applied %d, but Raft's applied index is %d", slow.index, heard)
	}
	rewriteAt(t, l, 3)
	if st := slow.status(); st.FirstIndex > heard+1 {
		t.Fatalf("%+v, but Raft's applied index is %d", st, heard)
	}
	term := m.status().Term
	m.do(func() { m.g.TransferLeader(3) })
	if l.pass(time.Second); slow.status().Term == term {
		t.Error("the replica did not campaign")
	}
}

// corruptEntry flips a bit of the entry with a payload in the journal, and empties the entry cache.
func (m *machine) corruptEntry(payload string) {
	t, fs := m.n.c.t, m.n.fs
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	names, err := fs.List("data/journal")
	check(err)
	f, err := fs.OpenReadWrite("data/journal/"+slices.Max(names), vfs.WriteCategoryUnspecified)
	check(err)
	data, err := io.ReadAll(f)
	check(err)
	at := bytes.Index(data, []byte(payload))
	_, err = f.WriteAt([]byte{data[at] ^ 1}, int64(at))
	check(err)
	check(f.Close())
	m.g.log.Close()
}

func TestAFollowerGetsASnapshotInsteadOfACorruptEntry(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.bootstrap(1, 1, 2, 3)
	leader := c.elect(1, 1)
	c.nodes[3].crash()
	leader.put("rotten entry")
	leader.corruptEntry("rotten entry")
	c.nodes[3].restart()
	c.tick(10)

	c.agree(1, 1, 2, 3)
	if !leader.status().IsLeader || c.nodes[3].machines[1].restored != 1 {
		t.Errorf("leader: %+v; snapshots: %d", leader.status(), c.nodes[3].machines[1].restored)
	}
	if faults := c.nodes[1].store.Faults(); len(faults) != 1 {
		t.Errorf("faults: %v", faults)
	}
}

func TestAReplicaHaltsAtACorruptEntryThatItMustApply(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.bootstrap(1, 1, 2, 3)
	leader, sick := c.elect(1, 1), c.nodes[3].machines[1]
	c.agree(1, 1, 2, 3)
	applied := sick.index
	leader.put("rotten entry") // followers learn of the commit with the next tick
	sick.corruptEntry("rotten entry")
	c.tick(2)

	if !sick.status().Halted || sick.index != applied {
		t.Errorf("the replica applied up to %d, want a halt at %d: %+v", sick.index, applied, sick.status())
	}
	leader.put("the others go on")
	c.agree(1, 1, 2)
}
