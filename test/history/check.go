package history

import (
	"cmp"
	"fmt"
	"slices"
	"sort"
)

// Check returns the violations in a history. changes holds all versions of the keys, each key's in
// order. Check sets the versions of the additions whose clients have not learned them.
//
// Every operation and every expiry is a vertex of a graph. Edges lead from a write to its readers
// and to the next write, and from a current reader to the next write. The history is strictly
// serializable if the graph has no cycle, and no path leads to an operation that had returned
// before the path's first operation was called. Additions commute; see additions.go.
func Check(ops []*Op, keys []string, changes []Row) []Violation {
	c := &checker{logs: map[string]keyLog{}, byValue: map[Row]int{}}
	c.load(keys, changes)
	c.checkSums(ops, keys)
	writers := make([]*vertex, len(ops))
	for i, o := range ops {
		writers[i] = c.matchWrites(o)
	}
	for _, key := range keys {
		c.linkWrites(c.logs[key])
	}
	for i, o := range ops {
		if o.Outcome == Succeeded || writers[i] != nil {
			r := &reader{checker: c, op: o, whole: writers[i], written: c.versionOf(o)}
			r.link()
		}
		if o.Watched != nil && o.Snapshot > o.After {
			c.checkBatch(o)
		}
	}
	if c.solve(); len(c.found) > 0 {
		return c.found
	}
	for _, a := range c.undated {
		c.date(a)
	}
	for _, o := range ops {
		if o.Order == View && o.Outcome == Succeeded {
			c.checkView(o)
		}
		if o.Overflows {
			c.checkOverflow(o)
		}
	}
	c.solve()
	return c.found
}

type checker struct {
	logs     map[string]keyLog
	byValue  map[Row]int // the index of a key's value in its log
	vertices []*vertex
	undated  []absence
	found    []Violation
}

// absence is a read that found no key, at an unknown version.
type absence struct {
	reader *vertex
	key    string
}

// fail records a violation by an operation, and returns it for more details.
func (c *checker) fail(o *Op, format string, args ...any) *Violation {
	c.found = append(c.found, Violation{
		o.Kind + " " + fmt.Sprintf(format, args...), []string{o.String()}, o.Began, o.Ended,
	})
	return &c.found[len(c.found)-1]
}

func (c *checker) failLog(format string, args ...any) {
	c.found = append(c.found, Violation{Summary: "the log " + fmt.Sprintf(format, args...)})
}

// matchWrites finds an operation's writes in the logs. It returns nil if it has had no effect.
func (c *checker) matchWrites(o *Op) (v *vertex) {
	missing := 0
	for _, w := range o.Writes {
		i := c.find(w)
		if i < 0 {
			if !w.Absent && (w.Value != "" || w.Delta != 0) {
				missing++
			}
			continue
		}
		switch e := c.logs[w.Key][i]; {
		case o.Outcome == Refused:
			c.fail(o, "was refused, but has written %v", w)
		case e.writer != nil:
			c.fail(o, "reports the same write as %v", e.writer)
		case len(e.adders) > 0 && !o.commutes(w):
			c.fail(o, "reports the same write as %v", e.adders[0])
		default:
			if v == nil {
				v = c.newVertex(o, "")
			}
			if e.show(o); o.commutes(w) {
				e.adders = append(e.adders, v)
			} else {
				e.writer = v
			}
		}
	}
	if missing > 0 && (v != nil || o.Outcome == Succeeded) {
		c.fail(o, "has lost %d of its writes", missing)
	}
	return v
}

// versionOf returns the version of a strict operation's writes, or 0. They must have the same one,
// or a snapshot could show only some of them.
func (c *checker) versionOf(o *Op) (version uint64) {
	for _, w := range o.Writes {
		if i := c.find(w); i >= 0 && o.Order == Strict {
			if version != 0 && version != c.logs[w.Key][i].Version {
				c.fail(o, "has written at both %d and %d", version, c.logs[w.Key][i].Version)
			}
			version = c.logs[w.Key][i].Version
		}
	}
	return version
}

// linkWrites orders the writes of a key, including those that no client has reported.
func (c *checker) linkWrites(l keyLog) {
	for i, e := range l {
		switch {
		case e.expiry:
			e.writer = c.newVertex(nil, fmt.Sprint("the expiry of ", l[i-1].Row))
		case len(e.adders) > 0:
			c.linkAdders(e)
		case e.writer == nil:
			if !e.Absent {
				c.failLog("has %v, which no client has written", e.Row)
			}
			e.writer = c.newVertex(nil, fmt.Sprintf("the change to %v at %d", e.Row, e.Version))
		}
		if e.first = cmp.Or(e.first, e.writer); i > 0 {
			l[i-1].writer.precede(e.writer)
			l[i-1].first.precede(e.first)
		}
	}
}

// linkRead orders a reader after the entry first of a key, and before the successor of last.
func linkRead(v *vertex, l keyLog, first, last int) {
	l[first].writer.precede(v)
	l[first].show(v.op)
	if last+1 < len(l) && v.op.current() {
		v.precede(l[last+1].first)
	}
}

// reader adds the reads of one operation to the graph.
type reader struct {
	*checker
	op      *Op
	whole   *vertex
	written uint64 // see versionOf
}

func (r *reader) vertexFor(key string) *vertex {
	if r.op.Order == PerKey {
		return r.newVertex(r.op, ", for "+key)
	}
	if r.whole == nil {
		r.whole = r.newVertex(r.op, "")
	}
	return r.whole
}

func (r *reader) link() {
	o := r.op
	if (o.Order == View || o.Order == Past) && o.Snapshot == 0 && len(o.Reads) > 0 {
		r.fail(o, "has no snapshot")
	}
	for _, row := range o.Reads {
		r.linkRow(row)
	}
	live := 0
	for _, key := range o.Implied {
		l := r.logs[key]
		i := l.at(o.Snapshot)
		first, last := l.absentRun(i)
		if linkRead(r.vertexFor(key), l, first, last); !l[i].Absent {
			if live++; o.Removes {
				r.removed(key, i)
			}
		}
	}
	if o.Count != nil && *o.Count != live {
		r.fail(o, "has counted %d keys instead of %d", *o.Count, live)
	}
	for _, row := range o.Gone {
		if i := r.find(row); i >= 0 {
			r.removed(row.Key, i)
		}
	}
}

func (r *reader) linkRow(row Row) {
	o, l, i := r.op, r.logs[row.Key], r.find(row)
	if o.Snapshot != 0 && o.Watched == nil {
		want := l.at(o.Snapshot)
		if e := l[want]; i != want && (!row.Absent || !e.Absent) {
			r.fail(o, "has read %v, but its snapshot has %v at %d", row, e.Row, e.Version)
			return
		}
		i = want
	}
	switch {
	case i >= 0:
		first, last := i, i
		if row.Version == 0 {
			first, last = l.absentRun(i)
		}
		linkRead(r.vertexFor(row.Key), l, first, last)
		// A snapshot must not show a write without what it has read, or a later state of that.
		if v := r.written; v != 0 && (first > l.at(v) || last < l.at(v-1)) {
			r.fail(o, "has read %v, but has written at %d, where the key has %v",
				row, v, l[l.at(v-1)].Row)
		}
	case !row.Absent || row.Version != 0:
		r.fail(o, "has read %v at %d, which was never committed", row, row.Version)
	case o.current():
		r.undated = append(r.undated, absence{r.vertexFor(row.Key), row.Key})
	}
}

// removed orders the operation's return after the successor of an entry.
func (r *reader) removed(key string, i int) {
	if l := r.logs[key]; i+1 == len(l) {
		r.fail(r.op, "has left %v", l[i].Row)
	} else {
		l[i+1].writer.precede(r.newVertex(r.op, ", which removes "+key))
	}
}

// date orders a read of an absent key between the first and the last absence that it can have seen.
func (c *checker) date(a absence) {
	l, v, first, last := c.logs[a.key], a.reader, -1, -1
	from := sort.Search(len(l)-1, func(i int) bool { return l[i+1].first.latest >= v.earliest })
	for i := from; i < len(l) && l[i].writer.earliest <= v.latest; i++ {
		if l[i].Absent {
			if last = i; first < 0 {
				first = i
			}
		}
	}
	if first >= 0 {
		first, _ = l.absentRun(first)
		_, last = l.absentRun(last)
		linkRead(v, l, first, last)
		return
	}
	bad := c.fail(v.op, "has found %s absent at a time that no order allows", a.key)
	bad.Detail = append(bad.Detail, "it follows "+l[from].writer.String())
	if i := slices.IndexFunc(l[from:], func(e *entry) bool { return e.Absent }); i >= 0 {
		for w, how := l[from+i].writer, "it precedes "; w != nil; w = w.cause {
			bad.Detail, how = append(bad.Detail, how+w.String()), "which follows "
		}
	}
}

// checkView verifies that a view has every write that a client knew of before the call.
func (c *checker) checkView(o *Op) {
	for _, row := range o.Reads {
		l := c.logs[row.Key]
		_, last := l.absentRun(l.at(o.Snapshot))
		if last+1 < len(l) && l[last+1].expiry {
			last++
		}
		for _, e := range l[last+1:] {
			if e.shown != nil && e.shown.Return < o.Call {
				bad := c.fail(o, "has missed %v, which was known before it began", e.Row)
				bad.Detail, bad.From = append(bad.Detail, e.shown.String()), e.shown.Began
				return
			}
		}
	}
}

// checkBatch verifies that a watch has delivered exactly the changes of a period.
func (c *checker) checkBatch(o *Op) {
	want := 0
	for _, key := range o.Watched {
		l := c.logs[key]
		for _, e := range l[l.at(o.After)+1 : l.at(o.Snapshot)+1] {
			if e.expiry {
				continue
			}
			if want++; !slices.Contains(o.Reads, e.Row) {
				c.fail(o, "has missed %v at %d, after %d", e.Row, e.Version, o.After)
				return
			}
		}
	}
	if want != len(o.Reads) {
		c.fail(o, "has %d changes after %d instead of %d", len(o.Reads), o.After, want)
	}
}
