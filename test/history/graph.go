package history

import (
	"fmt"
	"math"
	"slices"
)

// vertex is an operation, or a part of one, that takes effect at one moment.
type vertex struct {
	op        *Op // nil for a write that no client has reported, such as an expiry
	label     string
	call, ret int64
	next      []*vertex

	// The rest is set by solve.
	waiting          int     // predecessors that are not sorted yet
	earliest, latest int64   // when it can have taken effect
	cause            *vertex // the predecessor that has set earliest
}

func (v *vertex) String() string {
	if v.op == nil {
		return v.label
	}
	return v.op.String() + v.label
}

func (v *vertex) precede(w *vertex) {
	if v != w {
		v.next = append(v.next, w)
	}
}

func (c *checker) newVertex(o *Op, label string) *vertex {
	v := &vertex{op: o, label: label, ret: math.MaxInt64}
	if o != nil && o.current() {
		v.call = o.Call
	}
	if o != nil && o.Outcome == Succeeded {
		v.ret = o.Return
	}
	c.vertices = append(c.vertices, v)
	return v
}

// solve computes when each vertex can have taken effect, and reports those without such a time.
func (c *checker) solve() {
	for _, v := range c.vertices {
		v.earliest, v.latest, v.cause = v.call, v.ret, nil
		for _, w := range v.next {
			w.waiting++
		}
	}
	waits := func(v *vertex) bool { return v.waiting > 0 }
	sorted := slices.DeleteFunc(slices.Clone(c.vertices), waits)
	reported := map[*vertex]bool{}
	for i := 0; i < len(sorted); i++ {
		v := sorted[i]
		if v.earliest > v.ret {
			c.reportPath(v, reported)
		}
		for _, w := range v.next {
			if v.earliest > w.earliest {
				w.earliest, w.cause = v.earliest, v
			}
			if w.waiting--; w.waiting == 0 {
				sorted = append(sorted, w)
			}
		}
	}
	if len(sorted) < len(c.vertices) {
		c.reportCycle()
	}
	for _, v := range slices.Backward(sorted) {
		for _, w := range v.next {
			v.latest = min(v.latest, w.latest)
		}
	}
}

// reportPath reports the path that ends at last, unless one from the same start was reported.
func (c *checker) reportPath(last *vertex, reported map[*vertex]bool) {
	var path []string
	first := last
	for v := last; v != nil; v = v.cause {
		first, path = v, append(path, v.String())
	}
	if reported[first] {
		return
	}
	reported[first] = true
	slices.Reverse(path)
	summary := fmt.Sprintf("%s precedes %s, which had returned before it began (path of %d)",
		first.op.Kind, last.op.Kind, len(path))
	c.found = append(c.found, Violation{summary, path, last.op.Began, first.op.Ended})
}

// reportCycle walks backwards through the unsorted vertices until one repeats.
func (c *checker) reportCycle() {
	before := map[*vertex]*vertex{}
	var start *vertex
	for _, from := range c.vertices {
		for _, to := range from.next {
			if from.waiting > 0 && to.waiting > 0 {
				before[to], start = from, to
			}
		}
	}
	for seen := map[*vertex]bool{}; !seen[start]; start = before[start] {
		seen[start] = true
	}
	bad := Violation{Summary: "the operations have a cycle of dependencies"}
	for v := before[start]; ; v = before[v] {
		if bad.Detail = append(bad.Detail, v.String()); v.op != nil {
			bad.From, bad.To = v.op.Began, v.op.Ended
		}
		if v == start {
			break
		}
	}
	slices.Reverse(bad.Detail)
	c.found = append(c.found, bad)
}
