package loadtest

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	// historyKeys is the number of keys in a history. Its operations touch no other keys, so
	// histories can be checked independently: the run is strictly serializable if each history is.
	historyKeys = 4
	// counterKey is the index of one more key, which is only read and incremented.
	counterKey = historyKeys
	// checkTimeout limits the check of one history, and shrinkTimeout the search for a minimal
	// counterexample.
	checkTimeout  = 20 * time.Second
	shrinkTimeout = 20 * time.Second
)

// cell is a key index and its value, which is 0 if the key is missing. Every put writes a unique
// value.
type cell struct {
	key   int
	value int64
}

// ttlChange is the effect of a write on a key's expiry.
type ttlChange uint8

const (
	clearsTTL ttlChange = iota // the value outlives the history
	setsTTL                    // the value may expire at any time
	keepsTTL
)

// operation holds the reads and writes of one atomic operation or transaction.
type operation struct {
	name          string
	reads, writes []cell
	ttls          [historyKeys]ttlChange // what each write does to its key's expiry
	adds          bool                   // it increments the counter
	unknown       bool                   // it may take effect at any later time, or never
}

// registers is the state of a history's keys.
type registers [historyKeys + 1]register

type register struct {
	value   int64
	expires bool
}

// step is the state transition function of the porcupine model. It applies an operation if its
// reads match the state. If they do not match and the operation's outcome is unknown, the operation
// is treated as not applied. Such an operation has no return time, so it can be ordered after all
// others.
//
// An expiry is a write without bounds in real time. It is ordered just before the first operation
// that observes it, since an earlier place could only invalidate the history.
func step(state, in, _ any) (bool, any) {
	s, d := state.(registers), in.(operation)
	for _, r := range d.reads {
		if r.value == 0 && s[r.key].expires {
			s[r.key] = register{}
		}
		if s[r.key].value != r.value {
			return d.unknown, state
		}
	}
	for _, w := range d.writes {
		ttl := d.ttls[w.key]
		s[w.key] = register{w.value, ttl == setsTTL || ttl == keepsTTL && s[w.key].expires}
	}
	if d.adds {
		s[counterKey].value++
	}
	return true, s
}

// checkHistory searches for an order of the operations that is consistent with their reads and with
// real time.
func checkHistory(ops []porcupine.Operation, timeout time.Duration) porcupine.CheckResult {
	model := porcupine.Model{Init: func() any { return registers{} }, Step: step}
	return porcupine.CheckOperationsTimeout(model, ops, timeout)
}

// shrink reduces an invalid history to a small counterexample by removing reads and unobserved
// writes. This is sound because any valid order of the full history would also be valid for the
// reduced one.
func shrink(ops []porcupine.Operation) []porcupine.Operation {
	end := time.Now().Add(shrinkTimeout)
	// Writes go last, and not all at once: a read can be stale because of a write that no one read.
	for _, writes := range []bool{false, true} {
		_, count := without(ops, writes, 0, 0)
		for size := count; size > 0; size /= 2 {
			for at := 0; at < count && time.Now().Before(end); {
				less, left := without(ops, writes, at, at+size)
				if checkHistory(less, time.Until(end)) == porcupine.Illegal {
					ops, count = less, left
				} else {
					at += size
				}
			}
		}
	}
	return ops
}

// without removes the reads, or else the unobserved writes, that are numbered [from, to) across all
// operations. It also returns how many of that kind are left.
func without(
	ops []porcupine.Operation, writes bool, from, to int,
) (rest []porcupine.Operation, left int) {
	observed := make(map[cell]bool)
	for _, o := range ops {
		for _, r := range o.Input.(operation).reads {
			observed[r] = true
		}
	}
	n := 0
	for _, o := range ops {
		d := o.Input.(operation)
		cells := &d.reads
		if writes {
			cells = &d.writes
		}
		*cells = slices.DeleteFunc(slices.Clone(*cells), func(c cell) bool {
			if writes && (observed[c] || d.ttls[c.key] == setsTTL && observed[cell{c.key, 0}]) {
				return false
			}
			n++
			return from < n && n <= to
		})
		if len(d.reads)+len(d.writes) > 0 || d.adds {
			o.Input = d
			rest = append(rest, o)
		}
	}
	return rest, n - (min(to, n) - from)
}

// describe returns one line per operation, in order of start time.
func describe(ops []porcupine.Operation, name func(key int) string) (lines []string) {
	ops = slices.Clone(ops)
	slices.SortStableFunc(ops, func(a, b porcupine.Operation) int { return int(a.Call - b.Call) })
	for _, o := range ops {
		d := o.Input.(operation)
		end := "no response"
		if o.Return != math.MaxInt64 {
			end = fmt.Sprintf("%.6f s", time.Duration(o.Return).Seconds())
		}
		var did []string
		for _, part := range []struct {
			verb  string
			cells []cell
		}{{"read", d.reads}, {"wrote", d.writes}} {
			for _, c := range part.cells {
				value := fmt.Sprint(c.value)
				if c.value == 0 {
					value = "nothing"
				} else if part.verb == "wrote" && d.ttls[c.key] == setsTTL {
					value += " with a TTL"
				}
				did = append(did, fmt.Sprintf("%s %s in %s", part.verb, value, name(c.key)))
			}
		}
		if d.adds {
			did = append(did, "added 1 to "+name(counterKey))
		}
		lines = append(lines, fmt.Sprintf("%.6f s to %s, client %d, %s: %s",
			time.Duration(o.Call).Seconds(), end, o.ClientId, d.name, strings.Join(did, ", ")))
	}
	return lines
}
