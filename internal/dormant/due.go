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
	DueSplit // it is due at once
	dueKinds
)

// These delays stagger the voters, so that they do not all campaign when a range comes due. The
// last leader goes first. Watchers wait for an expiry, even if that node is down.
const backupMillis, expiryBackupMillis = 5000, 1000

type dueEntry struct {
	at    int64
	entry *Entry
}

func dueOrder(a, b dueEntry) bool {
	return a.at < b.at || a.at == b.at && a.entry.Mark.Start() < b.entry.Mark.Start()
}

// eachDue calls f with each position that an entry has in the trees of due times.
func (s *Set) eachDue(e *Entry, h Header, f func(*btree.BTreeG[dueEntry], dueEntry)) {
	var rank int64
	if h.Leader != s.cfg.Self {
		rank = s.rank(e.voters, h.Leader)
	}
	if at := max(h.GCDueWith(s.cfg.GCDelay), s.postponed[e]); at != 0 {
		f(s.due[DueGC], dueEntry{at + rank*backupMillis, e})
	}
	if h.ExpiryDue != 0 {
		f(s.due[DueExpiry], dueEntry{h.ExpiryDue + rank*expiryBackupMillis, e})
	}
}

// GCDueWith returns when the range must collect garbage, or 0, if that is now possible so many
// milliseconds after a write. The GC window may have become shorter since the range slept.
func (h Header) GCDueWith(delay int64) int64 {
	if delay == 0 {
		return h.GCDue
	}
	return min(h.GCDue, h.Newest.Wall()+delay)
}

// PostponeGC makes an entry's garbage due at a later wall time.
func (s *Set) PostponeGC(e *Entry, until int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if h := e.Mark.Header(); e.voters != nil {
		s.eachDue(e, h, func(tree *btree.BTreeG[dueEntry], d dueEntry) { tree.Delete(d) })
		s.postponed[e] = until
		s.eachDue(e, h, func(tree *btree.BTreeG[dueEntry], d dueEntry) { tree.Set(d) })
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
