package dormant

import (
	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// DueKind is the work for which a range must be loaded.
type DueKind uint8

// The kinds of work.
const (
	DueGC DueKind = iota
	DueExpiry
	dueKinds
)

// backupMillis staggers the voters, so that they do not all campaign when a range comes due. The
// last leader goes first.
const backupMillis = 5000

type dueEntry struct {
	at    int64
	entry *Entry
}

func dueOrder(a, b dueEntry) bool {
	return a.at < b.at || a.at == b.at && a.entry.Mark.Start() < b.entry.Mark.Start()
}

// eachDue calls f with each position that an entry has in the trees of due times.
func (s *Set) eachDue(e *Entry, h Header, f func(*btree.BTreeG[dueEntry], dueEntry)) {
	var delay int64
	if h.Leader != s.cfg.Self {
		delay = backupMillis * s.rank(e.voters, h.Leader)
	}
	for kind, at := range [dueKinds]int64{DueGC: h.GCDue, DueExpiry: h.ExpiryDue} {
		if at != 0 {
			f(s.due[kind], dueEntry{at + delay, e})
		}
	}
}

// rank returns this node's position among the voters other than the leader, counting from 1.
func (s *Set) rank(v *voters, leader ids.NodeID) int64 {
	rank := int64(1)
	for _, p := range v.peers {
		if p.node != leader && p.node < s.cfg.Self {
			rank++
		}
	}
	return rank
}

// Due returns up to limit entries that are due by a wall time, the most overdue first. It skips
// those that cannot elect a leader, which would otherwise hide the others throughout an outage.
func (s *Set) Due(kind DueKind, by int64, limit int) (list []*Entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	electable := map[*voters]bool{}
	for _, v := range s.voters {
		if s.mayElect(v) {
			electable[v] = true
		}
	}
	if len(electable) == 0 {
		return nil
	}
	s.due[kind].Scan(func(d dueEntry) bool {
		if d.at > by || len(list) == limit {
			return false
		}
		if electable[d.entry.voters] {
			list = append(list, d.entry)
		}
		return true
	})
	return list
}
