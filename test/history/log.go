package history

import (
	"math"
	"sort"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// entry is one state of a key.
type entry struct {
	Row
	expiry bool // the previous value has expired; Version is that value's
	writer *vertex
	// adders wrote the entry with additions that commute. There is then no single writer: first
	// precedes them and all later writes, and writer follows them and all earlier writes.
	adders []*vertex
	first  *vertex // otherwise the same as writer
	shown  *Op     // the first operation to return after it wrote or read this state
}

// show records that a client has learned of the entry from o.
func (e *entry) show(o *Op) {
	if o.Outcome == Succeeded && (e.shown == nil || o.Return < e.shown.Return) {
		e.shown = o
	}
}

// keyLog lists the states of a key in order. The first is its initial absence.
type keyLog []*entry

func expired(r Row, at uint64) bool {
	return r.Expires != 0 && hlc.Timestamp(at).Wall() >= r.Expires
}

// at returns the index of the state at a version.
func (l keyLog) at(version uint64) int {
	i := sort.Search(len(l), func(i int) bool { return l[i].Version > version }) - 1
	if l[i].expiry && !expired(l[i-1].Row, version) {
		i--
	}
	return i
}

// absentRun extends an entry to the adjacent ones that a reader cannot tell from it.
func (l keyLog) absentRun(i int) (first, last int) {
	first, last = i, i
	for l[i].Absent && first > 0 && l[first-1].Absent {
		first--
	}
	for l[i].Absent && last+1 < len(l) && l[last+1].Absent {
		last++
	}
	return first, last
}

// expire appends the expiry of the last value, if that happens by a version.
func (l keyLog) expire(by uint64) keyLog {
	last := l[len(l)-1]
	if last.Absent || !expired(last.Row, by) {
		return l
	}
	gone := Row{Key: last.Key, Version: last.Version, Absent: true}
	return append(l, &entry{Row: gone, expiry: true})
}

// load builds the logs of the keys.
func (c *checker) load(keys []string, changes []Row) {
	for _, key := range keys {
		c.logs[key] = keyLog{{Row: Row{Key: key, Absent: true}}}
	}
	for _, r := range changes {
		l := c.logs[r.Key]
		if l == nil {
			continue
		}
		last := l[len(l)-1]
		if r.Version <= last.Version {
			c.failLog("has %v at %d after %v at %d", r, r.Version, last.Row, last.Version)
		}
		l = l.expire(r.Version)
		if id := (Row{Key: r.Key, Value: r.Value}); !r.Absent {
			if _, twice := c.byValue[id]; twice {
				c.failLog("has %v twice", r)
			} else {
				c.byValue[id] = len(l)
			}
		}
		c.logs[r.Key] = append(l, &entry{Row: r})
	}
	for _, key := range keys {
		c.logs[key] = c.logs[key].expire(math.MaxInt64)
	}
}

// find returns the index of the entry that a row shows, or -1.
func (c *checker) find(r Row) int {
	if r.Version == 0 {
		if i, ok := c.byValue[Row{Key: r.Key, Value: r.Value}]; ok && !r.Absent {
			return i
		}
		return -1
	}
	l := c.logs[r.Key]
	i := l.at(r.Version)
	if l[i].expiry {
		i--
	}
	e := l[i]
	if e.Version != r.Version || e.Absent != r.Absent || r.Value != "" && e.Value != r.Value {
		return -1
	}
	return i
}
