package sim

import (
	"fmt"
	"math"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// nemesis injects faults at random times until the safety phase ends.
func (s *Sim) nemesis() {
	if s.quiet {
		return
	}
	s.loop.after(between(s.nemesisRand, 0, 2*s.options.FaultInterval), func() {
		if !s.quiet {
			s.fault()
		}
		s.nemesis()
	})
}

func (s *Sim) machine() *node { return s.machines[s.nemesisRand.IntN(len(s.machines))] }

func (s *Sim) fault() {
	if p := s.options.Placement.Merges; p > 0 && chance(s.nemesisRand, p) {
		s.splitOne()
		s.mergeOne()
		return
	}
	switch p := s.nemesisRand.IntN(100); {
	case p < 16:
		s.crashOne()
	case p < 23:
		s.isolateOne()
	case p < 31:
		s.cutOneWay()
	case p < 43:
		s.pauseOne()
	case p < 49:
		s.slowDisk()
	case p < 54:
		s.stepClock()
	case p < 66:
		s.splitOne()
	case p < 76:
		s.commandOne(metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER)
	case p < 81:
		s.commandOne(metapb.OrderKind_ORDER_KIND_ADD_LEARNER)
	case p < 92:
		s.mergeOne()
	default:
		s.changeOne()
	}
}

// down counts the machines that are dead, paused or isolated. Faults usually leave a majority up,
// but occasionally take down every machine.
func (s *Sim) down() int {
	down := 0
	for _, n := range s.machines {
		if !n.alive || n.paused || n.isolated {
			down++
		}
	}
	return down
}

func (s *Sim) mayBreakOneMore() bool {
	return s.down() < (len(s.machines)-1)/2 || chance(s.nemesisRand, 0.15)
}

func (s *Sim) crashOne() {
	n := s.machine()
	if !n.alive || !s.mayBreakOneMore() {
		return
	}
	if chance(s.nemesisRand, 0.6) {
		n.crashIn = 1 + s.nemesisRand.IntN(30)
		return
	}
	s.count("crashes")
	s.loop.tracef("crash %s", n.id)
	n.crash()
	s.scheduleRestart(n)
}

// scheduleRestart restarts a dead machine after a random delay.
func (s *Sim) scheduleRestart(n *node) {
	down := between(s.nemesisRand, 50*time.Millisecond, 5*time.Second)
	if p := s.options.Placement; p.LongOutages && chance(s.nemesisRand, 0.15) {
		s.count("outages")
		down = p.DeadAfter/2 + between(s.nemesisRand, 0, 2*p.DeadAfter)
	}
	if chance(s.nemesisRand, 0.35) {
		// Restart while the node's support promises are still in effect.
		down = between(s.nemesisRand, time.Millisecond, s.options.Promise)
	}
	s.loop.after(down, func() { s.restart(n) })
}

func (s *Sim) restart(n *node) {
	if n.alive {
		return
	}
	s.loop.tracef("restart %s", n.id)
	s.checker.forget(n.id)
	if err := n.boot(); err != nil && !s.rollback.startFailed(n, err) {
		s.fail("restart %s: %v", n.id, err)
	}
}

func (s *Sim) isolateOne() {
	n := s.machine()
	if n.isolated || !s.mayBreakOneMore() {
		return
	}
	s.count("partitions")
	s.loop.tracef("isolate %s", n.id)
	n.isolated = true
	s.cut(n, true)
	s.loop.after(between(s.nemesisRand, 200*time.Millisecond, 6*time.Second), func() {
		n.isolated = false
		s.cut(n, false)
		s.loop.tracef("rejoin %s", n.id)
	})
}

func (s *Sim) cut(n *node, on bool) {
	for _, m := range s.machines {
		if m != n {
			for _, links := range []func(a, b ids.NodeID) *link{s.net.link, s.net.supportLink} {
				links(n.id, m.id).cut, links(m.id, n.id).cut = on, on
			}
		}
	}
}

func (s *Sim) cutOneWay() {
	a, b := s.machine(), s.machine()
	if a == b {
		return
	}
	s.count("one_way_cuts")
	raft, support := s.net.link(a.id, b.id), s.net.supportLink(a.id, b.id)
	what := "all"
	length := between(s.nemesisRand, 200*time.Millisecond, 5*time.Second)
	switch p := s.nemesisRand.IntN(10); {
	case p < 4:
		raft.cut, support.cut = true, true
	case p < 7:
		what, support.cut = "support", true
		s.count("support_cuts")
	default:
		what, raft.cut = "raft", true
	}
	s.loop.tracef("cut %s to %s: %s", a.id, b.id, what)
	s.loop.after(length, func() { raft.cut, support.cut = false, false })
}

func (s *Sim) pauseOne() {
	n := s.machine()
	if !n.alive || n.paused || !s.mayBreakOneMore() {
		return
	}
	s.count("pauses")
	length := between(s.nemesisRand, 100*time.Millisecond, 5*time.Second)
	if chance(s.nemesisRand, 0.6) {
		length = between(s.nemesisRand, time.Millisecond, 2*s.options.Promise)
	}
	s.loop.tracef("pause %s for %s", n.id, length)
	n.pause()
	if s.options.Freezes && chance(s.nemesisRand, 0.5) {
		s.count("freezes")
		n.physical.freeze()
		s.loop.after(length, n.physical.thaw)
	}
	incarnation := n.incarnation
	s.loop.after(length, func() {
		if n.incarnation == incarnation {
			s.loop.tracef("resume %s", n.id)
			n.resume()
		}
	})
}

func (s *Sim) slowDisk() {
	n := s.machine()
	usual := n.disk
	if n.stalled || usual > s.options.Disk {
		return
	}
	if chance(s.nemesisRand, 0.5) {
		s.count("disk_stalls")
		n.stalled, n.stalledAt = true, s.loop.now
	} else {
		s.count("slow_disks")
		n.disk *= 50
	}
	s.loop.tracef("disk of %s: stalled %v, sync takes %s", n.id, n.stalled, n.disk)
	s.loop.after(between(s.nemesisRand, 100*time.Millisecond, 4*time.Second), func() {
		n.stalled, n.disk = false, usual
		n.wake()
	})
}

func (s *Sim) stepClock() {
	n := s.machine()
	s.count("clock_steps")
	by := 600 * time.Millisecond
	switch p := s.clockRand.IntN(20); {
	case p < 8:
		by = 30 * time.Millisecond
	case p == 19 && n == s.machines[s.options.Nodes-1]:
		// Only one machine's clock jumps, so that a majority of clocks stays correct.
		by = 10 * time.Minute
		s.count("clock_jumps")
	}
	n.physical.step(time.Duration((2*s.clockRand.Float64() - 1) * float64(by)))
	s.loop.tracef("clock of %s is off by %s", n.id, n.physical.set)
}

// leaderReports returns the live leaders of all ranges, each with that range's report. The last
// leader stands in for that of a dormant range.
func (s *Sim) leaderReports() (nodes []*node, reports []*metapb.RangeFact) {
	for _, n := range s.machines {
		if n.alive && !n.paused && n.table != nil {
			for _, f := range append(n.table.Reports(), n.dormantFacts()...) {
				nodes, reports = append(nodes, n), append(reports, f)
			}
		}
	}
	return nodes, reports
}

// randomLeader returns the live leader of a random range, and that range's report.
func (s *Sim) randomLeader() (*node, *metapb.RangeFact) {
	nodes, reports := s.leaderReports()
	if len(reports) == 0 {
		return nil, nil
	}
	i := s.nemesisRand.IntN(len(reports))
	return nodes[i], reports[i]
}

// One in every stickyShare splits leaves a sticky boundary, as a manual split does. Placement does
// not merge across it, and tiles checks that all replicas agree on it.
const stickyShare = 4

func (s *Sim) splitOne() {
	n, f := s.randomLeader()
	if n == nil || f.Descriptor_.RangeId == 1 ||
		s.splits-s.counters["merges"] >= s.options.MaxSplits {
		return
	}
	prefix := [...]string{"k/", "p/", "s/", "n/"}[s.nemesisRand.IntN(4)]
	key := userKey("%s%x", prefix, s.nemesisRand.IntN(16))
	if m := s.machine(); m.alive && s.mayBreakOneMore() && chance(s.nemesisRand, 0.3) {
		m.crashIn = 1 + s.nemesisRand.IntN(8) // the crash may fall between two writes of this split
	}
	s.split(n, f, key)
}

// splitAt splits the range that contains key, if it has a leader.
func (s *Sim) splitAt(key []byte) {
	if s.splits-s.counters["merges"] >= s.options.MaxSplits {
		return
	}
	nodes, reports := s.leaderReports()
	for i, f := range reports {
		if f.Descriptor_.Holds(key) {
			s.split(nodes[i], f, key)
			return
		}
	}
}

func (s *Sim) split(n *node, f *metapb.RangeFact, key []byte) {
	sticky := int64(0)
	if f.Descriptor_.Generation%stickyShare == 0 {
		sticky = math.MaxInt64
	}
	n.run(func() {
		n.table.SplitSticky(ids.RangeID(f.Descriptor_.RangeId), key, sticky,
			func(left, right *metapb.RangeDescriptor, err error) {
				s.loop.tracef("%s split r%d at %q: %v", n.id, f.Descriptor_.RangeId, key, err)
				if err == nil {
					s.splits++
					s.count("splits")
				}
			})
	})
}

// splitSome creates ranges before the first fault, so that there is something to merge and move.
func (s *Sim) splitSome() {
	for i := range 2 + s.nemesisRand.IntN(5) {
		s.loop.after(time.Duration(i)*splitInterval, s.splitOne)
	}
}

// splitInterval gives each new range time to initialize before the next split.
const splitInterval = 300 * time.Millisecond

// commandOne issues a random command of the given kind, as placement would.
func (s *Sim) commandOne(kind metapb.OrderKind) {
	n, f := s.randomLeader()
	if n == nil {
		return
	}
	to := s.machine()
	target := to.id
	if kind == metapb.OrderKind_ORDER_KIND_ADD_LEARNER &&
		(chance(s.nemesisRand, 0.5) || to.membership >= decommissioning) {
		// Skip half of these commands, or most ranges would end up with a replica on every node.
		// Also skip nodes that are being decommissioned: a real node stops once it is
		// decommissioned, but a simulated one would keep leading ranges and running placement.
		return
	}
	o := &metapb.Order{
		RangeId: f.Descriptor_.RangeId, Generation: f.Descriptor_.Generation,
		Kind: kind, NodeId: uint64(target), Reason: "nemesis",
	}
	for _, r := range f.Descriptor_.Replicas {
		if ids.NodeID(r.NodeId) == target {
			o.ReplicaId = r.ReplicaId
		}
	}
	n.run(func() { s.runCommand(n, o) })
	if m := s.nodes[target]; kind == metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER && m != n &&
		chance(s.nemesisRand, 0.3) {
		s.loop.after(between(s.nemesisRand, 0, 30*time.Millisecond), func() { s.strand(m) })
	}
}

// strand isolates the target of a leadership transfer, so that the transfer aborts or the old
// leader misses the result.
func (s *Sim) strand(n *node) {
	if n.isolated || !s.mayBreakOneMore() {
		return
	}
	s.count("transfers_stranded")
	s.loop.tracef("strand %s", n.id)
	n.isolated = true
	s.cut(n, true)
	s.loop.after(between(s.nemesisRand, 50*time.Millisecond, 3*time.Second), func() {
		n.isolated = false
		s.cut(n, false)
	})
}

// changeOne promotes, demotes or removes a replica at random.
func (s *Sim) changeOne() {
	n, f := s.randomLeader()
	if n == nil {
		return
	}
	r := f.Descriptor_.Replicas[s.nemesisRand.IntN(len(f.Descriptor_.Replicas))]
	for _, other := range f.Descriptor_.Replicas {
		if other.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			r = other // prefer a learner, which is often left over from the previous change
		}
	}
	o := &metapb.Order{
		RangeId: f.Descriptor_.RangeId, Generation: f.Descriptor_.Generation,
		NodeId: r.NodeId, ReplicaId: r.ReplicaId, Reason: "nemesis",
		Kind: metapb.OrderKind_ORDER_KIND_DEMOTE,
	}
	if r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
		o.Kind = metapb.OrderKind_ORDER_KIND_REMOVE_LEARNER
		if chance(s.nemesisRand, 0.5) {
			o.Kind = metapb.OrderKind_ORDER_KIND_PROMOTE
		}
	}
	n.run(func() { s.runCommand(n, o) })
}

// heal ends every fault.
func (s *Sim) heal() {
	s.loop.tracef("heal")
	s.admins.conclude()
	for _, l := range s.net.links {
		l.cut = false
	}
	for _, l := range s.net.support {
		l.cut = false
	}
	p := &s.net.profile
	p.loss, p.duplicate, p.reorder, p.late = 0, 0, false, 0
	s.clientLoss, s.options.ReadPauses = 0, 0
	for _, n := range s.machines {
		n.stalled, n.disk, n.isolated, n.crashIn = false, s.options.Disk, false, 0
		n.physical.thaw()
		polling := s.options.ClockPolls || n.agreement == nil || !n.agreement.Synchronized()
		n.physical.correct(polling)
		// A poll in progress may have votes from clocks that are corrected only now.
		n.keepsPolling = n.alive && polling
		switch {
		case !n.alive:
			s.restart(n)
		case n.paused:
			n.resume()
		default:
			n.wake()
		}
	}
}

func newDisk() *vfs.MemFS { return vfs.NewCrashableMem() }

// String returns the node's ID.
func (n *node) String() string { return fmt.Sprint(n.id) }
