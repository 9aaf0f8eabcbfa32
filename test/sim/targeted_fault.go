package sim

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A commit takes milliseconds, so a randomly timed fault rarely lands between two of its steps. A
// targeted fault instead waits for a specific step. It injects only faults that could also occur by
// chance, and needs no checks beyond the usual ones.

// TargetedFaults is a set of kinds of targeted faults.
type TargetedFaults uint

// Kinds of targeted faults, in the order of faultInjector.kinds. A run enables only some of them,
// because each kind delays transactions and thus makes the other kinds trigger less often.
const (
	Stalls TargetedFaults = 1 << iota
	Losses
	LossesWithSplits
	HandOvers
	StaleLeaders
	Partitions
	AllTargetedFaults TargetedFaults = 1<<iota - 1
)

// targetedFault inspects a client's request, and reports whether it triggered the fault.
type targetedFault func(c *client, to *node, r *kv.Request) (struck bool)

// faultInjector injects a run's targeted faults.
type faultInjector struct {
	sim   *Sim
	rand  *rand.Rand
	kinds []targetedFault
	armed TargetedFaults
	// holdBack, if non-zero, breaks the current request's stream and delivers the request after
	// this delay.
	holdBack    time.Duration
	partitioned bool
}

func newFaultInjector(s *Sim) *faultInjector {
	m := &faultInjector{sim: s, rand: stream(s.options.Seed, concernTargetedFault)}
	m.kinds = []targetedFault{m.stall, m.lose, m.loseAndSplit, m.handOver, m.depose, m.partition}
	return m
}

// begin rearms the faults periodically until the safety phase ends.
func (m *faultInjector) begin() {
	s := m.sim
	if s.options.Txns.Mishaps == 0 || s.quiet {
		return
	}
	s.loop.after(between(m.rand, 0, 2*s.options.Txns.TargetedFaultEvery), func() {
		m.armed = s.options.Txns.Mishaps
		m.begin()
	})
}

// intercept is called for each client request to a live node, and reports whether it has taken over
// the delivery.
func (m *faultInjector) intercept(c *client, to *node, r *kv.Request) (taken bool) {
	if m.sim.options.Txns.Mishaps == 0 || m.sim.quiet || !isCommitStep(r) {
		return false
	}
	m.holdBack = 0
	for i, strike := range m.kinds {
		if m.armed&(1<<i) != 0 && strike(c, to, r) {
			m.armed &^= 1 << i
			break
		}
	}
	if m.holdBack == 0 {
		return m.mislead(c, to, r)
	}
	life, data := c.connGen[to.id], encodeRequest(r)
	m.sim.loop.after(0, func() { c.lost(to.id) })
	to.after(m.holdBack, func() { c.serve(to, life, data) })
	return true
}

// isCommitStep reports whether a request is a step of a commit.
func isCommitStep(r *kv.Request) bool {
	switch r.Verb {
	case kv.VerbAtomic, kv.VerbLock, kv.VerbRefresh, kv.VerbCommit, kv.VerbDecide, kv.VerbResolve,
		kv.VerbQueryLock:
		return true
	}
	return false
}

// stall delays a coordinator's requests just before or after its commit, often for so long that
// nodes consider it dead.
func (m *faultInjector) stall(c *client, _ *node, r *kv.Request) bool {
	staged := r.Verb == kv.VerbLock && r.Flags&kv.FlagStage != 0
	if len(r.Others) == 0 && r.Flags != kv.FlagCommit && !staged || chance(m.rand, 0.5) {
		return false
	}
	m.sim.count("coordinators_stalled")
	c.stalledUntil = m.sim.loop.now + between(m.rand, 400*time.Millisecond, 2500*time.Millisecond)
	m.sim.loop.tracef("client %d stalls until %s", c.id, c.stalledUntil)
	return true
}

// lose breaks a request's stream, so that the client considers the request lost, but still delivers
// it, either immediately or after the client has retried it.
func (m *faultInjector) lose(c *client, to *node, r *kv.Request) bool {
	m.sim.count("steps_lost_and_served")
	m.holdBack = time.Microsecond << m.rand.IntN(22)
	m.sim.loop.tracef("%s of client %d is reported lost, and reaches %s after %s", r.Verb, c.id, to, m.holdBack)
	return true
}

// loseAndSplit is like lose for a multi-key write, but also splits the range between the keys.
func (m *faultInjector) loseAndSplit(c *client, to *node, r *kv.Request) bool {
	s := m.sim
	id, _, ok := pick(to, r.Key)
	if r.Verb != kv.VerbAtomic && r.Verb != kv.VerbCommit || len(r.Ops) < 2 || !ok ||
		s.splits-s.counters["merges"] >= s.options.MaxSplits {
		return false
	}
	key := slices.Clone(r.Ops[len(r.Ops)-1].Key)
	to.after(0, func() {
		to.table.SplitSticky(id, key, 0, func(_, _ *metapb.RangeDescriptor, err error) {
			s.loop.tracef("%s split r%d at %q: %v", to.id, id, key, err)
			if err == nil {
				s.splits++
				s.count("splits_of_lost_batches")
			}
		})
	})
	return m.lose(c, to, r)
}

// handOver transfers the leadership of a range that holds a committing transaction's locks, and
// slows down the new leader's reads.
func (m *faultInjector) handOver(c *client, to *node, r *kv.Request) bool {
	s := m.sim
	d, _, ok := to.table.Route(r.Key)
	if r.Verb != kv.VerbResolve || r.Flags != kv.FlagCommit || !ok {
		return false
	}
	transferee := s.nodeOf(d.Replicas[m.rand.IntN(len(d.Replicas))].NodeId)
	if transferee == nil || transferee == to {
		return false
	}
	s.count("locks_handed_over")
	transferee.busyUntil = s.loop.now + busyFor
	c.stalledUntil = s.loop.now + between(m.rand, 0, busyFor/2)
	s.loop.after(0, func() { s.transferTo(transferee, d) })
	return true
}

// busyFor is how long a node's jobs stay slow after handOver, and also the maximum delay of one
// job.
const busyFor = 400 * time.Millisecond

// jobDelay returns the extra delay of a node's next job.
func (m *faultInjector) jobDelay(n *node) time.Duration {
	if m.sim.loop.now >= n.busyUntil || chance(m.rand, 0.4) {
		return 0
	}
	return between(m.rand, 0, busyFor)
}

// depose isolates a leader that is resolving a transaction, so that for a while it does not know
// that it has been replaced.
func (m *faultInjector) depose(_ *client, to *node, r *kv.Request) bool {
	if r.Verb != kv.VerbResolve || m.partitioned || m.sim.down() > 0 {
		return false
	}
	m.sim.loop.after(0, func() { m.sim.strand(to) })
	return true
}

// mislead redirects a commit step to a deposed leader, as a stale follower's leader hint would. It
// does so only for steps that a leader may answer without appending to its log.
func (m *faultInjector) mislead(c *client, to *node, r *kv.Request) bool {
	s := m.sim
	if r.Verb == kv.VerbLock || r.Verb == kv.VerbCommit || r.Verb == kv.VerbAtomic ||
		s.leaseholder(r.Key) != to {
		return false
	}
	for _, old := range s.machines {
		id, _, ok := pick(old, r.Key)
		if ok && old != to && old.table.Leads(id) && chance(m.rand, 0.5) {
			s.count("steps_sent_to_old_leaders")
			hint := &kv.Response{ID: r.ID, Code: kv.CodeNotLeader, Leader: old.id}
			s.loop.after(s.net.delay(), func() {
				if !c.dead {
					c.core.Response(s.loop.now, to.id, hint)
					c.arm()
				}
			})
			return true
		}
	}
	return false
}

// partition splits the cluster so that two ranges of a transaction stay available on opposite
// sides. Exchanging frames synchronizes hybrid clocks, so two leaders' clocks can diverge only
// during a partition. Clients can reach both sides.
func (m *faultInjector) partition(_ *client, to *node, r *kv.Request) bool {
	s := m.sim
	if r.Verb != kv.VerbLock || m.partitioned || s.down() > 0 {
		return false
	}
	other := s.leaseholder(r.Anchor)
	mine, _, ok := to.table.Route(r.Key)
	if other == nil || other == to || !ok {
		return false
	}
	theirs, _, _ := other.table.Route(r.Anchor)
	side := m.rand.Uint64()&^bit(other.id) | bit(to.id)
	for tries := 0; !hasMajority(mine, side) || !hasMajority(theirs, ^side); tries++ {
		if tries == 32 {
			return false
		}
		side = m.rand.Uint64()&^bit(other.id) | bit(to.id)
	}
	s.count("commit_partitions")
	s.loop.tracef("partition %s from %s", to, other)
	m.cut(side, true)
	length := between(m.rand, 500*time.Millisecond, 4*time.Second)
	s.loop.after(length, func() { m.cut(side, false) })
	return true
}

// bit returns a node's bit in a node set.
func bit(n ids.NodeID) uint64 { return 1 << (n % 64) }

func hasMajority(d *metapb.RangeDescriptor, side uint64) bool {
	in := 0
	for _, r := range d.Replicas {
		if side&bit(ids.NodeID(r.NodeId)) != 0 {
			in++
		}
	}
	return 2*in > len(d.Replicas)
}

// cut cuts or restores the links between a set of nodes and the rest. Isolated nodes stay isolated.
func (m *faultInjector) cut(side uint64, on bool) {
	s := m.sim
	m.partitioned = on
	for _, a := range s.machines {
		for _, b := range s.machines {
			if (side&bit(a.id) == 0) != (side&bit(b.id) == 0) && !a.isolated && !b.isolated {
				s.net.link(a.id, b.id).cut, s.net.supportLink(a.id, b.id).cut = on, on
			}
		}
	}
}
