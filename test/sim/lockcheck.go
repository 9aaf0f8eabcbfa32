package sim

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// This file checks for two locking bugs that the history may not reveal, because other mechanisms
// mask them. A deadlock is masked because nodes break it by treating its transactions as abandoned.
// A missing commit record is masked because the version written at the anchor key decides the
// outcome until it is garbage collected. Both bugs are therefore detected by inspecting the stores.

// txnID identifies one attempt of a transaction.
type txnID struct{ client, sequence uint64 }

func txnOf(id kv.Identity) txnID { return txnID{id.Client, id.Sequence} }

// leaseholder returns the node that holds the lease for a key's range, or nil.
func (s *Sim) leaseholder(key []byte) *node {
	for _, n := range s.machines {
		if id, _, ok := pick(n, key); ok && n.table.Leads(id) {
			if _, holds := n.holds(id); holds {
				return n
			}
		}
	}
	return nil
}

// txnsAt returns the locks on a key, and the records anchored there.
func (n *node) txnsAt(key []byte) ([]mvcc.Lock, []mvcc.Record) {
	locks, records, err := mvcc.Txns(n.store.State().DB(), key, append(bytes.Clone(key), 0))
	if err != nil {
		n.sim.fail("read the locks of %s: %v", n, err)
	}
	return locks, records
}

// checkRecords verifies that every committed transaction with a remaining lock has a commit record.
// An addition that is marked as committed needs none.
func (s *Sim) checkRecords() {
	for _, k := range txnKeys() {
		key := userKey("%s", k)
		n := s.leaseholder(key)
		if n == nil {
			continue
		}
		locks, _ := n.txnsAt(key)
		for i := range locks {
			l := &locks[i]
			if l.CommittedAt != 0 {
				continue
			}
			anchor := s.leaseholder(l.Anchor)
			if anchor == nil || !anchor.hasCommitted(l) {
				continue
			}
			s.count("locks_of_commits_seen")
			_, records := anchor.txnsAt(l.Anchor)
			if !slices.ContainsFunc(records, func(r mvcc.Record) bool {
				return r.Committed && txnOf(r.Identity) == txnOf(l.Version.Identity)
			}) {
				s.fail("%s has a committed transaction's lock on %s, but %s has no commit record at anchor %q", n, k, anchor, l.Anchor)
			}
		}
	}
}

// hasCommitted reports whether this node stores a version of the anchor key written by the lock's
// transaction, which means that the transaction committed.
func (n *node) hasCommitted(l *mvcc.Lock) bool {
	it, err := mvcc.NewIterator(n.store.State().DB(), l.Anchor, append(bytes.Clone(l.Anchor), 0))
	var p mvcc.Probe
	if err == nil {
		id := l.Version.Identity
		id.Operation, id.Floor = 0, l.At-1
		p, err = it.Probe(l.Anchor, id)
		_ = it.Close()
	}
	if err != nil {
		n.sim.fail("read the versions of %q on %s: %v", l.Anchor, n, err)
	}
	return p.Duplicate
}

// stuckAfter is how long a request must be outstanding to count as waiting. It is shorter than the
// timeout after which nodes resolve a contended lock.
const stuckAfter = 200 * time.Millisecond

// waiter is a request from a transaction that may hold locks elsewhere.
type waiter struct {
	request     *kv.Request
	n           *node
	incarnation int
	arrived     hlc.Timestamp // arrival time on the node's clock
	since       time.Duration
	answered    bool
}

// deadlocks finds transactions that wait for each other's locks.
type deadlocks struct {
	sim   *Sim
	stuck []*waiter
}

// observe wraps a request's callback at the serving node.
func (d *deadlocks) observe(n *node, r *kv.Request, done func(*kv.Response)) func(*kv.Response) {
	if r.Verb != kv.VerbLock && r.Verb != kv.VerbCommit {
		return done
	}
	w := &waiter{
		request: r, n: n, incarnation: n.incarnation,
		arrived: n.clock.Peek(), since: d.sim.loop.now,
	}
	d.stuck = append(d.stuck, w)
	return func(out *kv.Response) {
		w.answered = true
		done(out)
	}
}

// check searches for a cycle of waiting transactions. It ignores locks acquired after a request
// arrived: the request may not be waiting for such a lock, but may already have been rejected, with
// the response still waiting for a quorum. Nor need an addition be waiting for a shared lock; calm
// runs find the deadlocks of those (holdcheck.go).
func (d *deadlocks) check() {
	d.stuck = slices.DeleteFunc(d.stuck, func(w *waiter) bool {
		return w.answered || w.n.incarnation != w.incarnation
	})
	waitsFor := map[txnID][]txnID{}
	for _, w := range d.stuck {
		if w.n.paused || d.sim.loop.now-max(w.since, w.n.resumedAt) < stuckAfter {
			continue
		}
		me := txnOf(w.request.Identity)
		for i := range w.request.Ops {
			key := w.request.Ops[i].Key
			locks, _ := w.n.txnsAt(key)
			if len(locks) == 0 || locks[0].At > w.arrived ||
				txnOf(locks[0].Version.Identity) == me || locks[0].Shared && w.request.Ops[i].Add {
				continue
			}
			owner := txnOf(locks[0].Version.Identity)
			if reaches(waitsFor, owner, me) {
				d.sim.fail("deadlock: transaction %v is waiting on %s for the lock that %v holds on %q, and vice versa", me, w.n, owner, key)
				return
			}
			waitsFor[me] = append(waitsFor[me], owner)
		}
	}
}

// reaches reports whether one transaction transitively waits for another. REQUIRES: waitsFor is
// acyclic.
func reaches(waitsFor map[txnID][]txnID, from, to txnID) bool {
	return from == to || slices.ContainsFunc(waitsFor[from], func(next txnID) bool {
		return reaches(waitsFor, next, to)
	})
}
