package nodelease

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/internal/signal"
)

// Table holds this node's support state for all of its peers. It is safe for concurrent use.
type Table struct {
	cfg       Config        // immutable
	votesAt   time.Duration // immutable; end of the boot wait on the lease clock
	overflow  *Peer         // immutable; placeholder for nodes that do not fit in the table
	requested signal.Signal // see RequestNow
	changed   signal.Signal // see Changed
	bootWait  atomic.Bool   // votes are refused until votesAt
	// fullUntil is the lease clock time at which the latest fullness report expires, or 0 if there
	// has been none.
	fullUntil atomic.Int64
	// peers holds the entries sorted by node ID. The slice is copied on write.
	peers atomic.Pointer[[]*Peer]
	jumps atomic.Uint64 // of the wall clock; see jumpedSince

	// mu is the node-level lock of R3: it serializes making, extending and withdrawing promises.
	// Readers use atomics instead.
	mu struct {
		sync.Mutex
		epochs uint32        // promises made in this incarnation
		next   time.Duration // last result of Expire
		events eventQueue
	}
}

// New creates a table and begins the boot wait. It starts no goroutines.
func New(cfg Config) *Table {
	t := &Table{
		cfg:       cfg.withDefaults(),
		overflow:  &Peer{},
		requested: signal.New(),
		changed:   signal.New(),
	}
	t.peers.Store(&[]*Peer{})
	if wait := t.cfg.bootWait(); wait > 0 {
		t.votesAt = t.Now() + wait
		t.bootWait.Store(true)
	}
	return t
}

// Now reads the lease clock, Physical.Monotonic. For a nil table it returns 0.
func (t *Table) Now() time.Duration {
	if t == nil {
		return 0
	}
	return t.cfg.Physical.Monotonic()
}

// Peer returns a node's entry, creating it if necessary. The pointer is stable for the table's
// lifetime. A nil or full table returns a placeholder that never gives or receives support. It is
// lock-free once the entry exists.
func (t *Table) Peer(n ids.NodeID) *Peer {
	if t == nil {
		return &Peer{}
	}
	if p := t.lookup(n); p != nil {
		return p
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	old := *t.peers.Load()
	at, found := find(old, n)
	switch {
	case found:
		return old[at]
	case len(old) >= maxPeers || n == 0 || n == t.cfg.Self:
		return t.overflow
	}
	p := &Peer{table: t, node: n}
	grown := slices.Insert(slices.Clip(old), at, p) // Clip forces a copy
	t.peers.Store(&grown)
	return p
}

// lookup returns the entry of a node, or nil.
func (t *Table) lookup(n ids.NodeID) *Peer {
	all := *t.peers.Load()
	if at, found := find(all, n); found {
		return all[at]
	}
	return nil
}

func find(all []*Peer, n ids.NodeID) (at int, found bool) {
	return slices.BinarySearchFunc(all, n, func(p *Peer, n ids.NodeID) int {
		return cmp.Compare(p.node, n)
	})
}

// MayVote returns false during the boot wait (R6). It is lock-free, and always true for a nil
// table.
//
// A restarted process does not know what its previous incarnation promised, so it neither campaigns
// nor votes until all such promises must have expired.
func (t *Table) MayVote() bool {
	if t == nil || !t.bootWait.Load() || canary.On(canary.LeaseNoBootWait) {
		return true
	}
	return t.Now() >= t.votesAt
}

// Want adjusts, by +1 or -1, the number of local groups with a replica on n. Support is requested
// only from nodes with such groups. It is safe for concurrent use.
func (t *Table) Want(n ids.NodeID, delta int) {
	if t == nil {
		return
	}
	wanted := t.Peer(n).wanted.Add(int64(delta))
	invariant.Check(wanted >= 0, "count of groups that need support from %v is negative: %d", n, wanted)
	if delta > 0 && wanted == int64(delta) {
		// first group on this node: request support without waiting for the next interval
		t.RequestNow()
	}
}

// Wanted returns the nodes from which to request support, sorted by ID.
func (t *Table) Wanted() []ids.NodeID {
	if t == nil {
		return nil
	}
	var nodes []ids.NodeID
	for _, p := range *t.peers.Load() {
		if p.wanted.Load() > 0 {
			nodes = append(nodes, p.node)
		}
	}
	return nodes
}

// RequestNow triggers an immediate request to all wanted nodes, for example because a ceiling was
// too low. It is cheap: it only wakes the goroutine that waits on Requested, which rate-limits its
// requests.
func (t *Table) RequestNow() {
	if t != nil {
		t.requested.Give()
	}
}

// Requested returns the channel that RequestNow signals; signals are coalesced. It is never
// signaled for a nil table.
func (t *Table) Requested() <-chan struct{} {
	if t == nil {
		return nil
	}
	return t.requested
}

// Changed is signaled when Expire should be called before the time it last returned. It is never
// signaled for a nil table.
func (t *Table) Changed() <-chan struct{} {
	if t == nil {
		return nil
	}
	return t.changed
}
