package history

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
)

// Additions commute, so the graph has no edge between two of them. The order of their versions may
// even contradict real time, and several may share a version. Each still follows all reads of
// earlier states and all earlier writes that do not commute, and precedes the later ones.

// maxUnknownAdders is how many additions with an unknown outcome the checker seeks in one version.
const maxUnknownAdders = 3

// commutes reports whether a write is an addition whose operation has not seen the counter.
func (o *Op) commutes(w Row) bool {
	return w.Delta != 0 && w.Value == "" &&
		!slices.ContainsFunc(o.Reads, func(r Row) bool { return r.Key == w.Key })
}

func (c *checker) linkAdders(e *entry) {
	e.first = c.newVertex(nil, fmt.Sprintf("the additions to %s from %d on", e.Key, e.Version))
	e.writer = c.newVertex(nil, fmt.Sprintf("the additions to %s up to %d", e.Key, e.Version))
	for _, v := range e.adders {
		e.first.precede(v)
		v.precede(e.writer)
	}
}

// addition is one addition of an operation.
type addition struct {
	*Row
	op *Op
}

// checkSums verifies that each value that no client has put is its predecessor plus the additions
// with its version.
func (c *checker) checkSums(ops []*Op, keys []string) {
	additions, put := map[string][]addition{}, map[*entry]bool{}
	for _, o := range ops {
		version := uint64(0)
		for j, w := range o.Writes {
			if w.Delta != 0 {
				additions[w.Key] = append(additions[w.Key], addition{&o.Writes[j], o})
			}
			if i := c.find(w); i >= 0 {
				e := c.logs[w.Key][i]
				version, put[e] = e.Version, put[e] || w.Delta == 0
			}
		}
		if slices.ContainsFunc(o.Writes, func(w Row) bool { return w.Delta != 0 }) {
			o.setVersion(version)
		}
	}
	for _, key := range keys {
		byVersion := map[uint64][]addition{}
		for _, a := range additions[key] {
			byVersion[a.Version] = append(byVersion[a.Version], a)
		}
		l := c.logs[key]
		for i, e := range l {
			if !e.Absent && !put[e] && len(additions[key]) > 0 {
				c.checkSum(l[i-1].Row, e.Row, byVersion[e.Version], byVersion[0])
			}
		}
	}
}

// setVersion gives a version to the writes that have none.
func (o *Op) setVersion(version uint64) {
	for i := range o.Writes {
		o.Writes[i].Version = cmp.Or(o.Writes[i].Version, version)
	}
}

// number returns the value of a counter.
func (r Row) number() (n int64, ok bool) {
	n, err := strconv.ParseInt(r.Value, 10, 64)
	return n, err == nil || r.Absent
}

// checkSum checks one version of a counter. What its known additions do not explain must come from
// undated ones, which thereby get their version.
func (c *checker) checkSum(before, after Row, known, undated []addition) {
	from, wasNumber := before.number()
	to, isNumber := after.number()
	if !wasNumber || !isNumber {
		c.failLog("has %v at %d after %v, but no client has put that", after, after.Version, before)
		return
	}
	added := int64(0)
	for _, a := range known {
		added += a.Delta
	}
	rest := to - from - added
	found := findAdditions(undated, rest, maxUnknownAdders)
	for _, a := range found {
		a.op.setVersion(after.Version)
	}
	all := slices.Concat(known, found)
	hasTTL := slices.ContainsFunc(all, func(a addition) bool { return a.HasTTL })
	switch {
	case rest != 0 && found == nil:
		c.failLog("has %v at %d after %v, but the additions with that version are %v",
			after, after.Version, before, known)
	case overflows(from, to-from):
		c.failLog("has %v at %d after %v, which is an overflow", after, after.Version, before)
	case before.Expires == 0 && hasTTL && after.Expires == 0,
		(before.Expires != 0 || !hasTTL) && after.Expires != before.Expires:
		c.failLog("has %v at %d with the expiry %d after %d, and the additions %v",
			after, after.Version, after.Expires, before.Expires, all)
	}
}

// findAdditions returns at most n additions with a sum, or nil. There are many refused ones, so it
// tries those only alone.
func findAdditions(list []addition, sum int64, n int) []addition {
	if sum == 0 || n == 0 {
		return nil
	}
	if i := slices.IndexFunc(list, func(a addition) bool { return a.Delta == sum }); i >= 0 {
		return list[i : i+1]
	}
	list = slices.DeleteFunc(slices.Clone(list), func(a addition) bool {
		return a.op.Outcome == Refused
	})
	for i, a := range list {
		if rest := findAdditions(list[i+1:], sum-a.Delta, n-1); rest != nil {
			return append([]addition{a}, rest...)
		}
	}
	return nil
}

func overflows(n, delta int64) bool { return (n+delta > n) != (delta > 0) }

// checkOverflow verifies that an addition was impossible in a state that can have been current
// during the call. A pending addition is no reason, because it may abort.
func (c *checker) checkOverflow(o *Op) {
	for _, w := range o.Writes {
		for _, e := range slices.Backward(c.logs[w.Key]) {
			n, ok := e.number()
			if w.Delta != 0 && (!ok || overflows(n, w.Delta)) && e.writer.earliest <= o.Return {
				return
			}
			if e.shown != nil && e.shown.Return < o.Call {
				break
			}
		}
	}
	c.fail(o, "was refused for an overflow that no state during the call explains")
}
