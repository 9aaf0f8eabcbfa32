package ranges

import (
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
)

// ChangeKind is the type of a Change.
type ChangeKind int

// The kinds of changes.
const (
	ChangeLeader   ChangeKind = iota // this node has begun to lead Range
	ChangeSplit                      // Range is the left half, and Other the new right half
	ChangeMerge                      // Range has absorbed Other
	ChangeReplicas                   // Other is the descriptor before the membership change
)

// Change describes a change to a range, for the event log. Only the leader reports it, so that the
// cluster records it once.
type Change struct {
	Kind         ChangeKind
	Range, Other *metapb.RangeDescriptor
	Term         ids.Term
	// Previous is the node of the last leader that this replica knew before, or 0. It is set only
	// for ChangeLeader.
	Previous ids.NodeID
}

// notifyChange reports a change that has just been published. It must run on the Raft worker.
func (r *Replica) notifyChange(kind ChangeKind, other *metapb.RangeDescriptor) {
	s, notify := r.state.Load(), r.table.cfg.OnChange
	if notify == nil || !s.lead.isLeader {
		return
	}
	c := Change{Kind: kind, Range: s.desc, Other: other, Term: s.lead.term}
	if kind == ChangeLeader {
		if s.lead.term == firstTerm+1 && s.desc.GetGeneration() > 1 {
			return // the first election of a right half is part of its split
		}
		c.Previous = descriptor.Node(s.desc, s.lead.previous)
	}
	notify(c)
}

// Served counts the requests that a replica has served since its previous count.
type Served struct {
	Reads, Writes, Bytes float64
	CPU                  time.Duration
}

// servedMark holds a meter's counters as last passed to Config.OnLoad. A loadSample cannot serve
// for this, because it omits the request that ends an idle period.
type servedMark struct {
	mu            sync.Mutex // orders maintenance and splits
	reads, writes uint64
	busy          int64
}

// notifyLoad passes the requests since the previous call to Config.OnLoad. It is safe for
// concurrent use.
func (r *Replica) notifyLoad() {
	notify := r.table.cfg.OnLoad
	if notify == nil {
		return
	}
	m, last := &r.load, &r.load.served
	last.mu.Lock()
	defer last.mu.Unlock()
	reads, writes, busy := m.reads.word.Load(), m.writes.word.Load(), m.busy.Load()
	d := r.descriptor()
	if d == nil || reads == last.reads && writes == last.writes {
		return
	}
	readCount, readBytes := trafficBetween(last.reads, reads)
	writeCount, writeBytes := trafficBetween(last.writes, writes)
	bytes := readBytes + writeBytes
	notify(d, Served{readCount, writeCount, bytes, time.Duration(busy - last.busy)})
	last.reads, last.writes, last.busy = reads, writes, busy
}
