package placement

import (
	"time"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// budget is the number of operators that may start now.
type budget struct {
	transfers int // pure leadership transfers
	moves     int // operators that change replicas
	limit     int // total limit on concurrent moves

	splitBytes int64 // see cluster.splitCost
}

// scheduler identifies a scheduler. Schedulers rebalance healthy ranges, whereas checkers repair.
// They run in this order: leaders first, because transfers are nearly free.
type scheduler uint8

const (
	leadersByRule   scheduler = iota // enforce leader preferences and drains
	leadersByCount                   // equalize leader counts
	leadersByLoad                    // equalize the leaders' CPU time
	fullDisks                        // move replicas off nearly full disks
	replicasByBytes                  // equalize data size relative to disk size
	excessPeers                      // keep nodes within the peer limit
	hotNodes                         // move replicas of hot ranges off nodes that are still hot
	scattered                        // continue manual scatters
	schedulers
)

// Scheduler intervals and limits.
const (
	// retryAfter is the delay before a blocked scheduler or checker runs again.
	retryAfter   = 5 * time.Second
	retryLasting = 5 * time.Minute // see plan.lasting
	// loadPause is the minimum interval between runs triggered by load changes. Other triggers take
	// effect immediately.
	loadPause = time.Second
	// maxScan limits the ranges that one scheduler examines per pass. The next pass starts at a
	// different offset.
	maxScan = 4096
	// maxPlans limits the operators planned per pass.
	maxPlans = 64
)

// verdict is the result of a scheduler.
type verdict uint8

const (
	balanced verdict = iota
	watching         // unbalanced, but the imbalance has not lasted long enough to act on
	blocked          // unbalanced, but nothing can move now
	acted            // planned operators, or exhausted its budget
)

// scheduling is the state that schedulers keep between passes.
type scheduling struct {
	next  [schedulers]time.Duration // next run of each scheduler
	last  [schedulers]time.Duration // last run of each scheduler
	begun bool                      // next and last are initialized
	able  int                       // nodes that could receive replicas in the last pass
	extra int                       // the sum of their windows
	// a range's load or placement has changed since the last check
	loadsMoved bool

	// misplacedLeaders holds the ranges whose rule prefers another voter as leader.
	misplacedLeaders btree.Set[ids.RangeID]
	warmups          map[ids.RangeID]warmup
	warmupQueue      []warmupEnd
	scatters         []*scatterJob // running, oldest first
	scattersEnded    []*scatterJob // recently finished
	lastScatter      uint64        // most recently assigned ID
}

// nodeSched is the schedulers' per-node state.
type nodeSched struct {
	warm       warmSet // ranges that it leads, by CPU time
	writeHeavy warmSet // ranges that it holds, by bytes written
	over       [gauges]overload
	// After a search finds no movable replica on the node, it is not searched again until
	// noCandidatesUntil, unless the number of possible targets changes from noCandidatesFor.
	noCandidatesUntil time.Duration
	noCandidatesFor   int
	shunUntil         time.Duration // rebalancing avoids the node until then; see shun
	shuns             uint
	// like shunUntil, but set when a replica halts on the node; 0 if unset
	haltedUntil time.Duration
	halts       uint
	coolUntil   time.Duration // no replica is moved off the node for load until this time
	movedAt     time.Duration // when balancing or repair last chose it as a target, or 0
	capacity    float64       // as in diskNode, from the latest byteBalancer

	unevenSearch failedSearch // see balanceWithinPeers
}

// pass is one run of the schedulers. Planned operators count toward node load immediately, so that
// later decisions see them.
type pass struct {
	c       *cluster
	left    budget
	planned map[ids.RangeID]bool
	ops     []*operator

	leaders []*node // nodes that may lead, by ID
	mean    float64 // mean leader count among them
	scanned int
}

// schedule returns rebalancing operators, and whether an imbalance is currently blocked. It runs on
// every Step and returns immediately if nothing relevant has changed. Its only side effects are on
// pending load and the schedulers' own state.
func (c *cluster) schedule(b budget) (ops []*operator, stuck bool) {
	c.endWarmups()
	if !c.due(b) {
		return nil, false
	}
	c.influence()
	p := newPass(c, b)
	s := &c.sched
	for k := range schedulers {
		if s.next[k] > c.now || !p.affords(k) || k != scattered && c.settings.GetPaused() {
			continue
		}
		s.last[k] = c.now
		p.scanned = 0
		switch p.run(k) {
		case balanced:
			s.next[k] = farAway
		case watching:
			s.next[k] = c.now + loadPause
		case blocked:
			stuck = true
			s.next[k] = c.now + retryAfter
		case acted: // run again when an operator ends, or after loadPause
			s.next[k] = c.now + loadPause
		}
	}
	c.offset += maxScan
	return p.ops, stuck
}

// due reports whether any scheduler should run now.
func (c *cluster) due(b budget) bool {
	s := &c.sched
	if c.unbalanced || !s.begun {
		c.unbalanced, s.begun = false, true
		for k := range schedulers {
			s.next[k] = c.now
		}
	}
	if s.loadsMoved {
		s.loadsMoved = false
		for _, k := range [...]scheduler{leadersByLoad, replicasByBytes, hotNodes} {
			s.next[k] = min(s.next[k], s.last[k]+loadPause)
		}
	}
	if b.transfers <= 0 && b.moves <= 0 {
		return false
	}
	for _, at := range s.next {
		if at <= c.now {
			return true
		}
	}
	return false
}

func newPass(c *cluster, b budget) *pass {
	c.countAble()
	b.moves = min(b.moves, spare(b.limit, b.moves))
	p := &pass{c: c, left: b}
	total := 0
	for _, id := range c.order {
		if n := c.nodes[id]; n.mayLead() {
			p.leaders = append(p.leaders, n)
			total += n.leaders()
		}
	}
	if len(p.leaders) > 0 {
		p.mean = float64(total) / float64(len(p.leaders))
	}
	return p
}

// affords reports whether a scheduler has any budget left. A scheduler without budget remains due.
func (p *pass) affords(k scheduler) bool {
	switch k {
	case fullDisks, excessPeers, replicasByBytes:
		return p.left.moves > 0
	case hotNodes, scattered:
		return p.left.moves > 0 || p.left.transfers > 0
	default:
		return p.left.transfers > 0
	}
}

func (p *pass) run(k scheduler) verdict {
	switch k {
	case leadersByRule:
		return followRules(p)
	case leadersByCount:
		return balanceLeaderCounts(p)
	case leadersByLoad:
		return balanceLeaderLoad(p)
	case fullDisks:
		return relieveDiskPressure(p)
	case excessPeers:
		return removeExcessPeers(p)
	case replicasByBytes:
		return balanceBytes(p)
	case hotNodes:
		return coolNodes(p)
	default:
		return continueScatters(p)
	}
}

// transfer plans a leadership transfer.
func (p *pass) transfer(op *operator) {
	p.left.transfers--
	p.plan(op)
}

// move plans a replica change.
func (p *pass) move(op *operator) {
	p.left.moves--
	p.plan(op)
}

func (p *pass) plan(op *operator) {
	if p.planned == nil {
		p.planned = make(map[ids.RangeID]bool)
	}
	p.planned[op.rng] = true
	p.c.expect(op)
	p.c.trackMove(op)
	p.ops = append(p.ops, op)
}

// full reports whether the given budget, or the pass as a whole, is exhausted.
func (p *pass) full(left int) bool { return left <= 0 || len(p.ops) >= maxPlans }

// ended returns a scheduler's result, given whether it planned any operators and whether it found
// an imbalance.
func (p *pass) ended(planned, uneven bool) verdict {
	switch {
	case planned:
		return acted
	case uneven:
		return blocked
	default:
		return balanced
	}
}

// free reports whether r can be changed now: it has a live leader and no operator, cooldown or
// change in progress.
func (p *pass) free(r *rangeState) bool {
	return !p.planned[r.id()] && !p.c.busy(r.id()) && r.cooldownUntil <= p.c.now &&
		!p.c.hasNoLeader(r) && !r.changing()
}

// rangeSet is an ordered set of ranges.
type rangeSet interface {
	Len() int
	GetAt(i int) (ids.RangeID, bool)
	Ascend(pivot ids.RangeID, visit func(ids.RangeID) bool)
	Scan(visit func(ids.RangeID) bool)
}

// examine visits up to limit ranges of a set, until visit returns true. The starting point rotates
// between passes.
func (p *pass) examine(set rangeSet, limit int, visit func(*rangeState) (enough bool)) {
	size := set.Len()
	if size == 0 {
		return
	}
	start, _ := set.GetAt(int(p.c.offset % uint64(size)))
	seen, enough := 0, false
	see := func(id ids.RangeID) bool {
		if seen++; seen > limit {
			return false
		}
		if p.scanned++; p.scanned > maxScan {
			return false
		}
		enough = visit(p.c.dir.byID[id])
		return !enough
	}
	set.Ascend(start, see)
	if !enough {
		set.Scan(func(id ids.RangeID) bool { return id < start && see(id) })
	}
}
