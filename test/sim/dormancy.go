package sim

import (
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Dormancy configures the limits on loaded replicas. The zero value sets none.
type Dormancy struct {
	// Limits holds the machines' limits, and repeats if there are more machines. A negative limit
	// is none.
	Limits []int
	// Faults is the probability of a targeted fault at a sleep notice, an unloading or a load.
	Faults float64
}

const (
	maxLimit = 4
	// dormancyInterval is so short that ranges sleep between two operations of a client.
	dormancyInterval = 120 * time.Millisecond
	// compareMarksTimeout matches the timeout in package server.
	compareMarksTimeout = 2 * time.Second
)

// withDormancy adds limits and the workload of cold ranges to a run. It draws from a stream of its
// own, so a seed's other options stay the same.
func withDormancy(o Options) Options {
	r := stream(o.Seed, concernDormancyOptions)
	limits := []int{r.IntN(maxLimit + 1)}
	if chance(r, 0.4) {
		for range maxMachines {
			limits = append(limits, r.IntN(maxLimit+2)-1)
		}
	}
	o.Dormancy = Dormancy{Limits: limits}
	if chance(r, 0.7) {
		o.Dormancy.Faults = 0.15 * r.Float64()
	}
	if chance(r, 0.6) { // the busiest ranges sleep too
		o.Think, o.Txns.Think = 4*o.Think, 12*o.Txns.Think
	}
	o.MaxSplits += coldRanges
	return o
}

// dormancy runs the faults and the checks that concern dormant replicas.
type dormancy struct {
	sim  *Sim
	rand *rand.Rand
	on   bool // the limits apply
	// commandAt is when a node last received a command of the driver.
	commandAt time.Duration

	terms    map[ids.RangeID]ids.Term // the highest term in which each range has had a leader
	obsolete map[obsoleteRange]time.Duration
}

func newDormancy(s *Sim) *dormancy {
	return &dormancy{
		sim: s, rand: stream(s.options.Seed, concernDormancy), terms: map[ids.RangeID]ids.Term{},
	}
}

func (s *Sim) hasLimits() bool { return len(s.options.Dormancy.Limits) > 0 }

// begin applies the limits. Until then ranges stay loaded, so that assemble finds their leaders.
func (z *dormancy) begin() {
	if z.on = z.sim.hasLimits(); z.on {
		z.sim.beginColdRanges()
	}
}

// maxLoaded implements ranges.Config.MaxLoaded.
func (n *node) maxLoaded() int {
	if !n.sim.dormancy.on {
		return -1
	}
	limits := n.sim.options.Dormancy.Limits
	return limits[slices.Index(n.sim.machines, n)%len(limits)]
}

// compareMarks implements ranges.Config.CompareMarks.
func (n *node) compareMarks(
	to ids.NodeID, r *metapb.CompareMarksRequest, done func(*metapb.CompareMarksReply, error),
) {
	s, answered := n.sim, false
	answer := func(reply *metapb.CompareMarksReply, err error) {
		if answered {
			return
		}
		if answered = true; err != nil {
			s.count("mark_comparisons_failed")
		}
		done(reply, err)
	}
	s.count("mark_comparisons")
	peer := s.nodes[to]
	if peer == nil || !peer.alive && chance(s.dormancy.rand, 0.5) { // the connection is refused
		n.after(s.net.delay(), func() { answer(nil, errLink) })
		return
	}
	r = proto.CloneOf(r)
	s.net.call(n, peer, func(reply func(func())) {
		if peer.table == nil {
			reply(func() { answer(nil, errLink) })
			return
		}
		out, err := peer.table.CompareMarks(r)
		reply(func() { answer(out, err) })
	})
	n.after(compareMarksTimeout, func() { answer(nil, errNoAnswer) })
}

// markChanged implements ranges.Config.OnMark. The mark's batch is the node's latest commit, and a
// leader has not sent its notice yet.
func (n *node) markChanged(id ids.RangeID, m dormant.Mark) {
	z := n.sim.dormancy
	if n.control.marks[id] = m; m == "" {
		n.sim.count("loads_without_a_leader")
		return
	}
	n.sim.loop.tracef("%s unloads %s in term %d", n, id, m.Header().Term)
	if !z.crashes() {
		return
	}
	n.sim.count("crashes_after_unloads")
	if n.crashIn = 1; chance(z.rand, 0.5) {
		n.afterCommit() // otherwise the notice leaves, and the next commit is the last
	}
}

// afterEvent may cut the power at one of the commits that follow a load. The first deletes the
// mark, and the second usually holds a vote.
func (z *dormancy) afterEvent(n *node) {
	if !z.on {
		return
	}
	loads := n.table.Counters().Loads
	if loads == n.loads {
		return
	}
	if n.loads = loads; z.crashes() {
		z.sim.count("crashes_after_loads")
		n.crashIn = 1 + z.rand.IntN(4)
	}
}

// crashes decides whether a targeted fault cuts the power. That is rarer than a fault of a notice,
// because the outage keeps ranges awake for seconds.
func (z *dormancy) crashes() bool {
	s := z.sim
	return !s.quiet && chance(z.rand, s.options.Dormancy.Faults/6) && s.mayBreakOneMore()
}

// disturbNotices loses, delays and duplicates sleep notices. It returns the messages that are to be
// sent now.
func (z *dormancy) disturbNotices(
	t *nodeTransport, to *node, msgs []multiraft.Message,
) (kept []multiraft.Message) {
	s := z.sim
	if !z.on || s.quiet {
		return msgs
	}
	for _, m := range msgs {
		if m.Sleep == nil || m.Left.Term == 0 || !chance(z.rand, s.options.Dormancy.Faults) {
			kept = append(kept, m)
			continue
		}
		kind := [...]string{"lost", "delayed", "duplicated"}[z.rand.IntN(3)]
		s.count("sleep_notices_" + kind)
		s.loop.tracef("the sleep notice of %s to %s is %s", m.Range, to, kind)
		if kind != "lost" {
			t.sendFrame(to, []multiraft.Message{m}, time.Millisecond<<z.rand.IntN(13))
		}
		if kind == "duplicated" {
			kept = append(kept, m)
		}
	}
	return kept
}

// marks returns all marks of a serving node.
func (n *node) marks() []dormant.Mark { return n.table.Marks(nil, -1) }

// lastLeader returns a serving node that leads a key's range, or that led it until it slept.
func (s *Sim) lastLeader(key []byte) *node {
	if n := s.leads(key); n != nil {
		return n
	}
	for _, n := range s.machines {
		if id, _, ok := pick(n, key); ok {
			if m := n.table.MarkOf(id); m != "" && m.Header().Leader == n.id {
				return n
			}
		}
	}
	return nil
}

// takeMarks adds the fields for dormant replicas to a report, and returns the changes in it.
func (c *control) takeMarks(r *metapb.NodeReport) (taken map[ids.RangeID]dormant.Mark) {
	if !c.n.sim.hasLimits() {
		return nil
	}
	r.Dormancy = c.n.table.Dormancy()
	taken, c.marks = c.marks, map[ids.RangeID]dormant.Mark{}
	for _, id := range slices.Sorted(maps.Keys(taken)) {
		if m := taken[id]; m == "" {
			r.Unmarked = append(r.Unmarked, uint64(id))
		} else {
			r.Marks = append(r.Marks, []byte(m))
		}
	}
	if r.WithMarks = r.Full && c.withMarks; r.WithMarks {
		for _, m := range c.n.marks() {
			r.AllMarks = append(r.AllMarks, []byte(m))
		}
	}
	return taken
}

// putBackMarks requeues the changes of a failed report, unless newer ones are queued.
func (c *control) putBackMarks(taken map[ids.RangeID]dormant.Mark) {
	if taken != nil {
		maps.Copy(taken, c.marks)
		c.marks = taken
	}
}

// wake loads the ranges that the driver names. A simulated node always has room for them.
func (c *control) wake(list []uint64) {
	if len(list) > 0 {
		c.n.sim.counters["wakes_by_the_driver"] += len(list)
		c.n.sim.loop.tracef("the driver has %s wake %v", c.n, list)
		c.n.table.Wake(list)
	}
}

// countDormantWatches counts the responses with which dormant replicas accept a watch.
func (s *Sim) countDormantWatches(list []kv.Response) {
	for i := range list {
		if r := &list[i]; s.dormancy.on && r.Code == kv.CodeOK && r.Count == kv.Dormant {
			s.count("dormant_watches")
		}
	}
}
