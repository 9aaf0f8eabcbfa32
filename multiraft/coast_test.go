package multiraft

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// coastingLeader returns the leader of range 7 right after some writes.
func coastingLeader(t *testing.T) (*leases, *machine) {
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

func TestSteadyWritesCostTheirAppendsAndNothingElse(t *testing.T) {
	t.Parallel()
	l, m := coastingLeader(t)
	const writes = 50
	term, said := m.status().Term, 0
	l.drop = func(_, _ ids.NodeID, _ *Message) bool { said++; return false }
	writeSlowly(l, m, "entry", writes)
	if said != 4*writes {
		t.Errorf("%d messages for %d entries, want two appends and two answers each", said, writes)
	}
	// Followers serve reads that are a second old.
	l.pass(700 * time.Millisecond)
	for _, id := range l.order {
		if got := l.nodes[id].machines[7].index; got != m.index {
			t.Errorf("node %d has applied %d of %d", id, got, m.index)
		}
	}
	if l.pass(time.Second); !l.asleep() || m.status().Term != term {
		t.Errorf("asleep %v, term %d became %+v", l.asleep(), term, m.status())
	}
}

func TestALeaderThatCoastsRepeatsWhatIsLost(t *testing.T) {
	t.Parallel()
	for _, kind := range []raftpb.MessageType{raftpb.MsgApp, raftpb.MsgAppResp} {
		l, m := coastingLeader(t)
		l.drop = func(_, _ ids.NodeID, msg *Message) bool { return msg.Raft.GetType() == kind }
		if l.put(m, "lost") {
			t.Fatal("nothing was lost")
		}
		l.heal()
		l.pass((1 + heartbeatTicks) * defaultTickInterval)
		if !slices.Contains(m.log, "lost") {
			t.Errorf("a lost %v is not made up for with the next heartbeat", kind)
		}
	}
}

// The promises of the nodes go on, and so do the writes.
func TestALeaderThatNobodyAnswersDoesNotCoastForEver(t *testing.T) {
	t.Parallel()
	l, m := coastingLeader(t)
	term := m.status().Term
	l.drop = func(_, to ids.NodeID, _ *Message) bool { return to == 1 }
	writeSlowly(l, m, "unheard", 2*electionTicks)
	if st := m.status(); st.IsLeader && st.Term == term {
		t.Fatalf("it leads on: %+v", st)
	}
}

func TestCoastingDelaysNoEntryThatFollowersWaitFor(t *testing.T) {
	t.Parallel()
	l, m := coastingLeader(t)
	l.put(m, "awaited")
	l.pass(defaultTickInterval)
	if f := l.nodes[2].machines[7]; !slices.Contains(f.log, "awaited") {
		t.Fatalf("after a tick the follower has applied %q", f.log)
	}
}

func TestWithoutACrowdFollowersHearOfACommitWithTheNextTick(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, func(cfg *Config) { cfg.Crowd = defaultCrowd })
	l.bootstrap(7, 1, 2, 3)
	m := l.lead(7, 1)
	l.pass(time.Second)
	writeSlowly(l, m, "entry", 3)
	if got := l.nodes[2].machines[7].status(); got.Commit != m.index {
		t.Fatalf("%d is committed, and the follower has %+v", m.index, got)
	}
}
