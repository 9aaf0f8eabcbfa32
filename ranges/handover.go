package ranges

import (
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
)

const (
	// maxTransfers limits concurrent leadership transfers. Each election needs disk syncs on the
	// same three nodes, so running more at once leaves each range without a leader for longer.
	maxTransfers = 8
	// One more concurrent transfer is allowed for every leadersPerTransfer waiting leaders.
	// Otherwise a node with thousands of leaders would not finish in time, and the remaining ranges
	// would fail over, which is slower.
	leadersPerTransfer = 256
	// transferTimeout is how long a transfer may take before the next target is tried, besides its
	// transferTrips: one to bring the target up to date, and one until it requests a vote. A second
	// target would compete with the first in the election.
	transferTimeout, transferTrips = 200 * time.Millisecond, 2
	// scanEvery is how often to scan for leaderships newly gained through splits or elections,
	// while no range is waiting to be transferred.
	scanEvery = 50 * time.Millisecond
	// rescanEvery replaces scanEvery while leaders are waiting. Rescans are needed because another
	// stopping node may transfer ranges back. A scan of 50,000 replicas takes 1 to 2 ms.
	rescanEvery = 250 * time.Millisecond
	// maxReturned is how many ranges a node may transfer back before it stops being a target.
	maxReturned = 2
)

// Handover transfers all leaderships away from a node for a graceful shutdown. The caller calls
// Step every few milliseconds, from a single goroutine, to start new transfers as earlier ones
// finish.
//
// The transferee is a live, caught-up voter on the node that has received the fewest leaderships so
// far. A node that transfers ranges back is probably stopping too and receives no more, so nodes
// that stop together do not pass leaderships back and forth.
type Handover struct {
	// RoundTrip is the longest round trip to another node. Set it before the first Step.
	RoundTrip time.Duration

	t        *Table
	scanned  time.Duration
	began    bool
	unready  bool // also move leaders that are not ready
	waiting  []*Replica
	inFlight []*leaderTransfer
	sent     map[ids.RangeID]ids.NodeID // the node that received each range

	mu      sync.Mutex // guards the fields below, which Raft workers also use
	given   map[ids.NodeID]int
	returns map[ids.NodeID]int // number of ranges that each node transferred back
}

// leaderTransfer is one leadership transfer in progress.
type leaderTransfer struct {
	r     *Replica
	term  ids.Term
	began time.Duration

	// Guarded by Handover.mu.
	tried []ids.ReplicaID
	to    ids.NodeID // target of the last attempt, or 0 if none was eligible
}

// NewHandover returns a Handover. Nothing happens until Step is called.
func (t *Table) NewHandover() *Handover {
	return &Handover{
		t: t, sent: make(map[ids.RangeID]ids.NodeID), given: make(map[ids.NodeID]int),
		returns: make(map[ids.NodeID]int),
	}
}

// NewEvacuation returns a Handover for a node that cannot serve. It also moves leaders that are not
// ready, because a failing disk may keep them from ever becoming ready. The nodes in avoid are
// never targets.
func (t *Table) NewEvacuation(avoid []ids.NodeID) *Handover {
	h := t.NewHandover()
	h.unready = true
	for _, n := range avoid {
		h.returns[n] = maxReturned + 1
	}
	return h
}

// movable reports whether a replica is a leader that may transfer its leadership now.
func (h *Handover) movable(s *state) bool {
	return s.leads() || h.unready && s.lead.isLeader && !s.destroyed
}

// Step advances the handover and returns the number of remaining leaderships that another node
// could take. now is a monotonic time.
func (h *Handover) Step(now time.Duration) (left int) {
	h.inFlight = slices.DeleteFunc(h.inFlight, func(d *leaderTransfer) bool {
		return h.ended(now, d)
	})
	every := rescanEvery
	if len(h.waiting) == 0 {
		every = scanEvery
	}
	if !h.began || now-h.scanned >= every {
		h.scan(now)
	}
	rest := h.waiting[:0]
	limit := roundtrip.Widen(maxTransfers+len(h.waiting)/leadersPerTransfer, h.RoundTrip)
	for _, r := range h.waiting {
		s := r.state.Load()
		switch {
		case !s.lead.isLeader:
		case len(h.inFlight) < limit && h.movable(s):
			h.startTransfer(now, r, s.lead.term)
		default:
			rest = append(rest, r) // at the limit, or the range is not ready yet
		}
	}
	clear(h.waiting[len(rest):])
	h.waiting = rest
	return len(h.waiting) + len(h.inFlight)
}

// scan collects the ranges that this node leads.
func (h *Handover) scan(now time.Duration) {
	h.began, h.scanned = true, now
	clear(h.waiting)
	h.waiting = h.waiting[:0]
	if h.t.leaders.Load() == 0 {
		return
	}
	for _, r := range h.t.all() {
		if s := r.state.Load(); !s.lead.isLeader || len(s.conf.GetVoters()) < 2 {
			continue
		}
		if slices.ContainsFunc(h.inFlight, func(d *leaderTransfer) bool { return d.r == r }) {
			continue
		}
		h.returned(r)
		h.waiting = append(h.waiting, r)
	}
}

// returned records that a range came back from the node it was transferred to.
func (h *Handover) returned(r *Replica) {
	n, gave := h.sent[r.id]
	if !gave {
		return
	}
	delete(h.sent, r.id)
	h.mu.Lock()
	defer h.mu.Unlock()
	h.returns[n]++
}

func (h *Handover) startTransfer(now time.Duration, r *Replica, term ids.Term) {
	d := &leaderTransfer{r: r, term: term, began: now}
	h.inFlight = append(h.inFlight, d)
	h.try(d)
}

// try starts a transfer to the next target. If the worker's inbox is full, the next attempt follows
// after transferTimeout.
func (h *Handover) try(d *leaderTransfer) {
	_ = d.r.enqueue(multiraft.TaskFunc(func() { h.transfer(d) }), 0)
}

// ended reports whether a transfer is over. After a timeout it tries the next target.
func (h *Handover) ended(now time.Duration, d *leaderTransfer) bool {
	s := d.r.state.Load()
	h.mu.Lock()
	to := d.to
	h.mu.Unlock()
	late := now-d.began >= transferTimeout+transferTrips*h.RoundTrip
	switch {
	case s.destroyed || !s.lead.isLeader:
		if to != 0 {
			h.sent[d.r.id] = to
		}
		return true
	case s.lead.term != d.term || late && to == 0:
		return true // re-elected, or no target: the next scan finds the range again
	case late:
		d.began = now
		h.try(d)
	}
	return false
}

// transfer picks a target and starts the leadership transfer. It runs on the Raft worker.
func (h *Handover) transfer(d *leaderTransfer) {
	r := d.r
	if s := r.state.Load(); !h.movable(s) || s.lead.term != d.term {
		return
	}
	to, node := h.pick(d)
	h.mu.Lock()
	if d.to != 0 {
		h.given[d.to]--
	}
	if d.to = node; to != 0 {
		d.tried = append(d.tried, to)
		h.given[node]++
	}
	h.mu.Unlock()
	if to != 0 {
		r.transferTo(to)
	}
}

// pick chooses the transferee: among the replicas not yet tried in this round, the one whose node
// has received the fewest leaderships, with ties broken by ID. Once all have been tried, a new
// round begins.
func (h *Handover) pick(d *leaderTransfer) (best ids.ReplicaID, on ids.NodeID) {
	r := d.r
	desc, progress := r.descriptor(), r.group().Progress()
	h.mu.Lock()
	defer h.mu.Unlock()
	for round := 0; round < 2 && best == 0; round++ {
		for _, p := range progress {
			voter := descriptor.Replica(desc, p.Replica)
			node := ids.NodeID(voter.GetNodeId())
			if p.Replica == r.self || voter == nil || voter.GetRole() != roleVoter ||
				h.returns[node] > maxReturned || slices.Contains(d.tried, p.Replica) ||
				!p.RecentActive || !r.caughtUp(p.Replica) {
				continue
			}
			if best == 0 || h.given[node] < h.given[on] {
				best, on = p.Replica, node
			}
		}
		if best == 0 {
			d.tried = d.tried[:0]
		}
	}
	return best, on
}
