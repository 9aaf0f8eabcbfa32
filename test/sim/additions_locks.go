package sim

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/test/history"
)

// This file follows the locks of additions. A run also passes if they take turns, so it counts what
// they really did.

// addedLock is the lock of an addition.
type addedLock struct {
	key string
	at  hlc.Timestamp
	txn txnID
}

// observe wraps a request's callback at the serving node.
func (x *adding) observe(r *kv.Request, done func(*kv.Response)) func(*kv.Response) {
	if x == nil || r.Verb != kv.VerbLock && r.Verb != kv.VerbDecide && r.Verb != kv.VerbResolve {
		return done
	}
	request := *r
	return func(out *kv.Response) {
		switch id := txnOf(request.Identity); {
		case out.Code != kv.CodeOK:
		case request.Verb == kv.VerbLock:
			for _, o := range request.Ops {
				if o.Add {
					x.locks = append(x.locks, addedLock{string(o.Key), out.Timestamp, id})
				}
			}
		case out.Found:
			x.commits[id] = out.Timestamp
		}
		done(out)
	}
}

// noteWriters records the write IDs of a version.
func (x *adding) noteWriters(name string, at hlc.Timestamp, v *mvcc.Version) {
	if x == nil {
		return
	}
	version := written{string(userKey("%s", name)), at}
	v.WrittenBy(func(id kv.Identity) bool {
		x.writers[version] = append(x.writers[version], txnOf(id))
		return false
	})
}

// checkWriters verifies that a version has the write IDs of all its additions. The history shows a
// missing one only if a request is repeated after the commit record is gone.
func (x *adding) checkWriters() error {
	if x == nil {
		return nil
	}
	for _, l := range x.locks {
		at := x.commits[l.txn]
		if at >= l.at && !slices.Contains(x.writers[written{l.key, at}], l.txn) {
			return fmt.Errorf("the version of %q at %d lacks the write ID %v", l.key, at, l.txn)
		}
	}
	return nil
}

func (x *adding) countIf(happened bool, name string) {
	if happened {
		x.sim.count(name)
	}
}

// countCoverage counts the kinds of additions that have committed in a checked history.
func (x *adding) countCoverage(ops []*history.Op) {
	if x == nil {
		return
	}
	committed := map[string][]*history.Op{}
	for _, o := range ops {
		x.countIf(o.Overflows, "additions_that_overflow")
		for _, w := range o.Writes {
			if w.Delta != 0 && w.Version != 0 {
				x.sim.count("additions_checked")
				x.countIf(w.Value != "", "additions_with_a_sum")
				x.countIf(slices.ContainsFunc(committed[w.Key], func(earlier *history.Op) bool {
					return earlier.Return < o.Call && earlier.Writes[0].Version > w.Version
				}), "additions_against_real_time")
				committed[w.Key] = append(committed[w.Key], o)
				x.countIf(w.HasTTL, "additions_with_a_ttl")
				x.countIf(o.Outcome == history.Unknown, "additions_without_an_answer")
			}
		}
	}
	x.countOverlaps()
}

// countOverlaps counts what exclusive locks cannot do: with those, each lock of a key is above the
// commit timestamps of the earlier ones.
func (x *adding) countOverlaps() {
	slices.SortStableFunc(x.locks, func(a, b addedLock) int { return cmp.Compare(a.at, b.at) })
	highest, versions, seen := map[string]hlc.Timestamp{}, map[written]bool{}, map[addedLock]bool{}
	for _, l := range x.locks {
		at, repeated := x.commits[l.txn], addedLock{key: l.key, txn: l.txn}
		if at < l.at || seen[repeated] {
			continue
		}
		x.sim.count("additions_with_locks")
		x.countIf(l.at <= highest[l.key], "additions_with_overlapping_locks")
		x.countIf(at < highest[l.key], "additions_out_of_lock_order")
		x.countIf(versions[written{l.key, at}], "additions_that_share_a_version")
		highest[l.key] = max(highest[l.key], at)
		versions[written{l.key, at}], seen[repeated] = true, true
	}
}
