package nodelease

import (
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Peer is this node's state for one other node. The pointer is stable, and its methods are
// lock-free and safe for concurrent use.
type Peer struct {
	table *Table     // immutable; nil in placeholder entries
	node  ids.NodeID // immutable

	promise atomic.Uint64             // Epoch of the live promise, or 0; written under Table.mu
	view    atomic.Pointer[supported] // nil until the first grant; written under Table.mu
	present atomic.Bool               // see Present; written under Table.mu
	// digest of local groups that follow a leader on the peer; see GroupHash
	records atomic.Uint64
	// digest of the peer's followers that acked a local leader; see GroupHash
	acks   atomic.Uint64
	wanted atomic.Int64 // local groups with a replica on that node
	full   atomic.Int64 // fullness level and its expiry; see levelBits

	// The rest is guarded by Table.mu.
	promised  promised  // this node as the granter
	requester requester // this node as the requester
	digest    digestMismatch
	offset    offset
	pending   pending
	counts    counts
}

// View describes another node's support for this one.
type View struct {
	Epoch   Epoch
	Until   time.Duration // lease clock time at which the support expires
	Ceiling hlc.Timestamp
}

// supported is the immutable, published form of a View.
type supported struct {
	View
	request sent // the one that set Until
}

// Promise returns the epoch of the live promise to the node, or 0. A promise lasts until it is
// withdrawn, and a withdrawn promise is never reinstated.
//
// This is the only check that a group needs for R2 and R3: a follower is bound to its leader while
// its record holds this epoch, and no clock is consulted. A withdrawal advances the hybrid clock
// before it clears the promise, so a caller that sees the promise gone also sees a clock above
// every read that the node may have served under it (R9d).
func (p *Peer) Promise() Epoch { return Epoch(p.promise.Load()) }

// View returns the node's support as last granted. It is lock-free.
func (p *Peer) View() View {
	if s := p.view.Load(); s != nil {
		return s.View
	}
	return View{}
}

// Present reports whether OnSupported has been called for the node more recently than
// OnUnsupported. It reads no clock, so a caller that sees the node as absent is sure to be notified
// when it returns. It decides which nodes a leader waits for, never whether a lease is held.
func (p *Peer) Present() bool { return p.present.Load() }

// Counts reports whether the node supports this one under epoch e, at lease clock time now, for a
// read at ts. If ts is 0, the ceiling is ignored. short is true if the only problem is that the
// ceiling is too low. A lease check (R1, R4, R9) consists of these calls.
//
// e is the epoch of an ack. If the node has withdrawn that promise and made a new one, its support
// has a different epoch and the old ack does not count (R3). The caller must read now after loading
// whatever the lease is meant to protect.
func (p *Peer) Counts(e Epoch, now time.Duration, ts hlc.Timestamp) (ok, short bool) {
	s := p.view.Load()
	if s == nil || e == 0 || s.Epoch != e || now >= s.Until {
		return false, false
	}
	if p.table.jumpedSince(&s.request) && !canary.On(canary.LeaseThroughFreeze) {
		return false, false
	}
	if ts > s.Ceiling && !canary.On(canary.LeaseNoCeiling) {
		return false, true
	}
	return true, false
}

// jumpedSince reports whether the machine may have been frozen since a request was sent (the second
// half of R4). The lease clock does not advance during a freeze, which shows up only as a jump in
// the wall clock once that clock is corrected. A jump voids all earlier requests for good, because
// a later step in the other direction would hide it.
func (t *Table) jumpedSince(r *sent) bool {
	jumped := (t.cfg.Deviation() - r.deviation).Abs() > t.cfg.maxDeviation()
	if jumped && t.jumps.CompareAndSwap(r.jumps, r.jumps+1) {
		t.RequestNow()
	}
	return t.jumps.Load() != r.jumps
}
