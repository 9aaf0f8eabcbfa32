package ranges

import (
	"bytes"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// leaderChanges counts the terms in which a replica has known a leader.
type leaderChanges struct {
	last  ids.Term // owned by the Raft worker
	count atomic.Uint64
}

func (c *leaderChanges) observe(lead *leadership) {
	if lead.leader != 0 && lead.term != c.last {
		c.last = lead.term
		c.count.Add(1)
	}
}

// KeyspaceLeadership reports whether this node leads a keyspace, and how many leaders its replica
// has seen since it was loaded. ok is false if there is no such replica. It is safe for concurrent
// use.
func (t *Table) KeyspaceLeadership(head []byte) (leads bool, changes uint64, ok bool) {
	r := t.find(head)
	if r == nil {
		return false, 0, false
	}
	s := r.state.Load()
	if !bytes.Equal(s.desc.GetStart(), head) {
		return false, 0, false
	}
	return s.leads(), r.leaderChanges.count.Load(), true
}
