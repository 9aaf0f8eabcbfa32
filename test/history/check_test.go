package history

import (
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// script builds a history. Its versions are milliseconds.
type script struct {
	ops     []*Op
	changes []Row
}

func version(ms int64) uint64 { return uint64(hlc.New(ms, 0)) }

// saw returns a key's value from a version, or its absence for 0.
func saw(key string, ms int64) Row {
	if ms == 0 {
		return Row{Key: key, Absent: true}
	}
	return Row{Key: key, Value: fmt.Sprint(ms), Version: version(ms)}
}

func (s *script) op(call, ret int64, reads ...Row) *Op {
	s.ops = append(s.ops, &Op{Kind: "op", Call: call, Return: ret, Reads: reads})
	return s.ops[len(s.ops)-1]
}

func (s *script) snapshot(order Order, ms, call, ret int64, reads ...Row) {
	o := s.op(call, ret, reads...)
	o.Order, o.Snapshot = order, version(ms)
}

// writes gives an operation writes. The calls for a key must be in the order of versions.
func (s *script) writes(o *Op, ms int64, keys ...string) *Op {
	for _, key := range keys {
		o.Writes, s.changes = append(o.Writes, saw(key, ms)), append(s.changes, saw(key, ms))
	}
	return o
}

// expiring starts a history in which x is written at 10, and expires at 20.
func (s *script) expiring() {
	s.writes(s.op(1, 2), 10, "x")
	s.changes[0].Expires = 20
}

// adds gives an operation an addition to x. A version of 0 is unknown.
func (s *script) adds(o *Op, ms, delta int64) *Op {
	o.Writes = append(o.Writes, Row{Key: "x", Version: version(ms), Delta: delta})
	return o
}

// sum stores a version of the counter x.
func (s *script) sum(ms, value int64) Row {
	r := Row{Key: "x", Value: fmt.Sprint(value), Version: version(ms)}
	s.changes = append(s.changes, r)
	return r
}

// reversed starts a history in which the later of two additions has the lower version. It returns
// both states.
func (s *script) reversed() (Row, Row) {
	s.adds(s.op(2, 3), 20, 1)
	s.adds(s.op(4, 5), 10, 2)
	return s.sum(10, 2), s.sum(20, 3)
}

const (
	cycle    = "cycle of dependencies"
	realTime = "had returned before it began"
	missed   = "was known before it began"
)

// scripts have a part of the violation that they contain, or "".
var scripts = map[string]struct {
	build func(s *script)
	want  string
}{
	"sequential": {func(s *script) {
		s.writes(s.op(1, 2), 10, "x", "y")
		s.writes(s.op(3, 4, saw("x", 10)), 20, "x")
		s.op(5, 6, saw("x", 20), saw("y", 10))
	}, ""},
	"write skew": {func(s *script) {
		s.writes(s.op(1, 9, saw("x", 0), saw("y", 0)), 10, "x")
		s.writes(s.op(1, 9, saw("x", 0), saw("y", 0)), 11, "y")
	}, cycle},
	"a lost update": {func(s *script) {
		s.writes(s.op(1, 9, saw("x", 0)), 10, "x")
		s.writes(s.op(1, 9, saw("x", 0)), 11, "x")
	}, cycle},
	"a stale read": {func(s *script) {
		s.writes(s.op(1, 2), 10, "x")
		s.op(3, 4, saw("x", 0))
	}, "no order allows"},
	"a read beside the write": {func(s *script) {
		s.writes(s.op(1, 3), 10, "x")
		s.op(3, 4, saw("x", 0))
	}, ""},
	"half a transaction": {func(s *script) {
		s.writes(s.op(1, 2), 10, "x", "y").Outcome = Unknown
		s.op(1, 9, saw("x", 10), saw("y", 0))
	}, cycle},
	"a transaction with two versions": {func(s *script) {
		s.writes(s.writes(s.op(1, 2), 10, "x"), 11, "y")
	}, "has written at both"},
	"two readers that disagree": {func(s *script) {
		s.writes(s.op(1, 9), 10, "x")
		s.writes(s.op(1, 9), 11, "y")
		s.op(1, 9, saw("x", 10), saw("y", 0))
		s.op(1, 9, saw("x", 0), saw("y", 11))
	}, cycle},
	"a scan with only the later of two writes": {func(s *script) {
		s.writes(s.op(1, 2), 20, "x")
		s.writes(s.op(3, 4), 10, "y")
		s.snapshot(Strict, 15, 1, 9, saw("x", 0), saw("y", 10))
	}, realTime},
	"a view with only the later of two writes": {func(s *script) {
		s.writes(s.op(1, 2), 20, "x")
		s.writes(s.op(3, 4), 10, "y")
		s.snapshot(View, 15, 1, 9, saw("x", 0), saw("y", 10))
	}, ""},
	"a view without an acknowledged write": {func(s *script) {
		s.writes(s.op(1, 2), 20, "x")
		s.snapshot(View, 15, 3, 9, saw("x", 0))
	}, missed},
	"a view without a write that was read": {func(s *script) {
		s.writes(s.op(1, 9), 20, "x")
		s.op(2, 3, saw("x", 20)).Order = Stale
		s.snapshot(View, 15, 4, 5, saw("x", 0))
	}, missed},
	"a view without an expiry": {func(s *script) {
		s.expiring()
		s.op(3, 4, saw("x", 0))
		s.snapshot(View, 15, 5, 6, saw("x", 10))
	}, ""},
	"a past read without an acknowledged write": {func(s *script) {
		s.writes(s.op(1, 2), 20, "x")
		s.snapshot(Past, 15, 3, 9, saw("x", 0))
	}, ""},
	"a version below a read": {func(s *script) {
		s.writes(s.op(1, 9), 10, "x")
		s.snapshot(Past, 15, 1, 9, saw("x", 0))
	}, "but its snapshot has x=10"},
	"a write below its read": {func(s *script) {
		s.writes(s.op(1, 9), 20, "x")
		s.writes(s.op(1, 9, saw("x", 20)), 10, "y")
	}, "but has written at"},
	"a write above the end of its read": {func(s *script) {
		s.expiring()
		s.writes(s.op(3, 9, saw("x", 10)), 21, "y")
	}, "but has written at"},
	"a value after its expiry": {func(s *script) {
		s.expiring()
		s.op(3, 4, saw("x", 0))
		s.op(5, 6, saw("x", 10))
	}, "no order allows"},
	"a get that passes a write that precedes an expiry": {func(s *script) {
		s.expiring()
		s.writes(s.op(3, 9, saw("x", 10)), 19, "y")
		s.op(4, 5, saw("x", 0))
		s.op(6, 7, saw("y", 0))
	}, realTime},
	"a refused write": {func(s *script) { s.writes(s.op(1, 2), 10, "x").Outcome = Refused }, "was refused"},
	"a lost write":    {func(s *script) { s.op(1, 2).Writes = []Row{saw("x", 10)} }, "has lost"},
	"a dirty read":    {func(s *script) { s.op(1, 2, saw("x", 10)) }, "never committed"},
	"additions against real time": {func(s *script) {
		_, both := s.reversed()
		s.op(1, 9, both)
	}, ""},
	"a get with only the later of two additions": {func(s *script) {
		later, _ := s.reversed()
		s.op(1, 9, later)
	}, realTime},
	"a past read with only the later of two additions": {func(s *script) {
		later, _ := s.reversed()
		s.snapshot(Past, 15, 1, 9, later)
	}, ""},
	"a returned sum without an acknowledged addition": {func(s *script) {
		s.reversed()
		s.ops[1].Writes[0].Value = "2"
	}, realTime},
	"a stale read that passes several additions": {func(s *script) {
		s.adds(s.op(1, 9), 10, 1)
		s.adds(s.op(1, 2), 20, 2)
		s.op(3, 4, saw("x", 0))
		s.sum(10, 1)
		s.sum(20, 3)
	}, "no order allows"},
	"additions that share a version": {func(s *script) {
		s.adds(s.op(1, 9), 10, 1)
		s.adds(s.op(1, 9), 0, 2).Outcome = Unknown
		s.adds(s.op(1, 9), 0, 4).Outcome = Unknown
		s.adds(s.op(1, 9), 0, 8).Outcome = Unknown
		s.sum(10, 11)
	}, ""},
	"a repeated addition": {func(s *script) {
		s.adds(s.op(1, 9), 0, 1).Outcome = Unknown
		s.sum(10, 1)
		s.sum(20, 2)
	}, "no client has written"},
	"a wrong sum":     {func(s *script) { s.adds(s.op(1, 2), 10, 1); s.sum(10, 2) }, "the additions with"},
	"a lost addition": {func(s *script) { s.adds(s.op(1, 2), 10, 1) }, "has lost"},
	"a refused addition": {func(s *script) {
		s.adds(s.op(1, 2), 0, 1).Outcome = Refused
		s.sum(10, 1)
	}, "was refused"},
	"an overflow": {func(s *script) {
		s.adds(s.op(1, 2), 10, math.MaxInt64)
		s.adds(s.op(1, 2), 20, 1)
		s.sum(10, math.MaxInt64)
		s.sum(20, math.MinInt64)
	}, "is an overflow"},
	"an overflow error without a cause": {func(s *script) {
		s.adds(s.op(1, 2), 10, math.MaxInt64)
		s.adds(s.op(3, 4), 20, -5)
		s.sum(10, math.MaxInt64)
		s.sum(20, math.MaxInt64-5)
		o := s.adds(s.op(5, 6), 0, 1)
		o.Outcome, o.Overflows = Refused, true
	}, "no state during the call"},
	"a watch without a change": {func(s *script) {
		s.writes(s.op(1, 2), 10, "x")
		s.snapshot(Stale, 15, 3, 4)
		s.ops[1].Watched = []string{"x"}
	}, "has missed x=10"},
}

func TestCheck(t *testing.T) {
	t.Parallel()
	for name, c := range scripts {
		var s script
		c.build(&s)
		found := Check(s.ops, []string{"x", "y"}, s.changes)
		if (len(found) == 0) != (c.want == "") || !strings.Contains(fmt.Sprint(found), c.want) {
			t.Errorf("%s: got %v, want %q", name, found, c.want)
		}
	}
}
