package ranges

import (
	"bytes"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
)

// Followers usually lag on purpose: the leader delays its commit notifications, and a follower
// collects entries before it applies them (package multiraft). A keyspace's followers serve etcd's
// serializable reads, which wait for the writes that their node has acknowledged. So they lag only
// while writes follow each other within promptEvery, where batching matters most. This affects only
// timing.

// promptEvery also bounds the cost, to two further notifications and applies in that time.
const promptEvery = 5 * time.Millisecond

// promptApply holds monotonic times. It is owned by the Raft worker.
type promptApply struct {
	flushed time.Duration // of the leader's last prompt notification, or a follower's last apply
	drained time.Duration // when the leader last had no entries in flight
}

// keyspaceApplied runs after a keyspace's replica has applied entries.
func (r *Replica) keyspaceApplied(isLeader bool) {
	p, now := &r.prompt, r.table.cfg.Physical.Monotonic()
	if !isLeader {
		p.flushed = now
		return
	}
	idle := len(r.pending.queue) == 0 // no append will carry the commit index
	if now-p.flushed >= promptEvery || idle && now-p.drained >= promptEvery {
		r.group().SendDelayed()
		p.flushed = now
	}
	if idle {
		p.drained = now
	}
}

// isPlainWrite implements multiraft.GroupConfig.IsPlainWrite.
func (r *Replica) isPlainWrite(payload []byte) bool {
	if !logentry.IsWrite(payload) {
		return false
	}
	if !r.isKeyspace() {
		return true
	}
	st := r.group().Status()
	return st.IsLeader || st.Commit < st.LastIndex &&
		r.table.cfg.Physical.Monotonic()-r.prompt.flushed < promptEvery
}

// KeyspaceReplica describes the node's replica of a keyspace: its closed timestamp, its term if it
// knows a leader, and whether it holds the lease. All are zero if there is no such replica. It is
// safe for concurrent use.
func (t *Table) KeyspaceReplica(head []byte) (closed hlc.Timestamp, term ids.Term, leased bool) {
	r := t.find(head)
	if r == nil {
		return 0, 0, false
	}
	s := r.state.Load()
	switch {
	case !bytes.Equal(s.desc.GetStart(), head):
		return 0, 0, false
	case s.lead.leader == 0:
		return s.closed, 0, false
	}
	return s.closed, s.lead.term, s.leads() && r.holdsLease(s.lead.term, 0)
}
