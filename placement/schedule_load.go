package placement

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// dimension is a kind of load that is balanced.
type dimension uint8

const (
	ofCPU    dimension = iota // CPU time of the ranges that a node leads
	ofReads                   // bytes read from the ranges that it leads
	ofWrites                  // bytes written to the ranges that it holds
)

func (d dimension) of(l load) int64 {
	switch d {
	case ofCPU:
		return l.cpu
	case ofReads:
		return l.readBytes
	default:
		return l.applied
	}
}

// format formats a load value with its unit.
func (d dimension) format(v int64) string {
	switch d {
	case ofCPU:
		return formatCPU(v) + " of CPU time per second"
	case ofReads:
		return fmt.Sprintf("%s read per second", formatBytes(v))
	default:
		return fmt.Sprintf("%s written per second", formatBytes(v))
	}
}

// gauge identifies an overload threshold.
type gauge uint8

const (
	spreadCPU gauge = iota // CPU load is above the node's fair share
	hotCPU                 // CPU load is far above the node's fair share
	hotReads
	hotWrites
	gauges
)

// limits defines when a node is overloaded: its load exceeds the mean by both percent and floor,
// continuously for minDuration. A range's reported load may be off by 25%, since smaller changes
// are not reported; the relative error of a node's total is smaller.
type limits struct {
	of          dimension
	percent     int64
	floor       int64
	minDuration time.Duration
}

func (g gauge) limits() limits {
	switch g {
	case spreadCPU:
		return limits{ofCPU, 20, 50_000, 2 * time.Second}
	case hotCPU:
		return limits{ofCPU, 50, 200_000, 5 * time.Second}
	case hotReads:
		return limits{ofReads, 50, 8 << 20, 5 * time.Second}
	default:
		return limits{ofWrites, 50, 4 << 20, 5 * time.Second}
	}
}

// overload records whether a node exceeds a gauge's limit, and when that started.
type overload struct {
	is    bool
	since time.Duration
}

// loadGroup is a set of nodes among which a load is balanced.
type loadGroup struct {
	limits
	nodes []*node
	mean  int64
	over  []*node // overloaded for long enough; most loaded first
	wait  bool    // a node is overloaded, but not yet for long enough
}

// gaugeNodes finds the nodes that exceed a gauge's limit, taking running operators into account.
func (p *pass) gaugeNodes(g gauge, nodes []*node) *loadGroup {
	f := &loadGroup{limits: g.limits(), nodes: nodes}
	var sum int64
	for _, n := range nodes {
		sum += f.load(n)
	}
	f.mean = sum / int64(max(1, len(nodes)))
	for _, n := range nodes {
		o := &n.sched.over[g]
		switch is := f.load(n) > f.limit(); {
		case !is:
			o.is = false
		case !o.is:
			o.is, o.since = true, p.c.now
			f.wait = true
		case p.c.now-o.since >= f.minDuration:
			f.over = append(f.over, n)
		default:
			f.wait = true
		}
	}
	slices.SortStableFunc(f.over, func(a, b *node) int { return cmp.Compare(f.load(b), f.load(a)) })
	return f
}

func (f *loadGroup) load(n *node) int64 { return f.of.of(n.projectedLoad()) }

func (f *loadGroup) limit() int64 { return f.mean + max(f.mean*f.percent/100, f.floor) }

// moveGain scores moving a load between two nodes. It returns half the resulting decrease in the
// sum of the squared node loads, or 0 if the move is not worthwhile. The gap between the nodes must
// exceed the allowed deviation from the mean, the load must not be negligible, and the move must
// narrow the gap with a margin for measurement error.
func (f *loadGroup) moveGain(what int64, from, to *node) (gain int64) {
	gap := f.load(from) - f.load(to)
	if what <= 0 || gap <= f.limit()-f.mean || what < gap/maxPieces || what > gap*3/4 {
		return 0
	}
	return what * (gap - what)
}

// maxPieces limits the number of moves needed to close the gap between two nodes: loads below
// 1/maxPieces of the gap are not moved.
const maxPieces = 64

// balanceLeaderLoad plans transfers that balance the CPU time of leaders. Leader counts take
// precedence: a transfer that would push a count out of its band is paired with one in the opposite
// direction. So this scheduler never undoes balanceLeaderCounts, and each transfer lowers the sum
// of the squared loads.
func balanceLeaderLoad(p *pass) verdict {
	if len(p.leaders) < 2 {
		return balanced
	}
	p.updateMean()
	f := p.gaugeNodes(spreadCPU, p.leaders)
	return p.shedLoad(f, kindLeaders)
}

// shedLoad plans transfers away from the overloaded nodes of a group.
func (p *pass) shedLoad(f *loadGroup, k kind) verdict {
	planned := false
	for _, from := range f.over {
		for f.load(from) > f.limit() {
			if p.left.transfers < 2 || len(p.ops)+2 > maxPlans {
				return acted
			}
			t := p.bestTrade(f, from)
			if t.r == nil {
				break
			}
			planned = true
			p.planTrade(f, k, t)
		}
	}
	switch {
	case planned:
		return acted
	case len(f.over) > 0:
		return blocked
	case f.wait:
		return watching
	default:
		return balanced
	}
}

// trade is a leadership transfer, optionally paired with one in the opposite direction.
type trade struct {
	r, back  *rangeState
	from, to *node
	gain     int64
}

func (p *pass) planTrade(f *loadGroup, k kind, t trade) {
	reason := fmt.Sprintf("the load on %v is %s, and on %v %s; this range accounts for %s", t.from.id,
		f.of.format(f.load(t.from)), t.to.id, f.of.format(f.load(t.to)),
		f.of.format(f.of.of(t.r.load)))
	p.transfer(newTransfer(t.r, k, t.to.id, reason))
	p.planExchange(k, t)
}

// planExchange plans the reverse transfer of a trade, if any.
func (p *pass) planExchange(k kind, t trade) {
	if t.back != nil {
		p.transfer(newTransfer(t.back, k, t.from.id, fmt.Sprintf(
			"in exchange for %v, to keep the leader counts of %v and %v unchanged",
			t.r.id(), t.from.id, t.to.id)))
	}
}

// bestTrade returns the transfer away from a node that improves the load balance most.
func (p *pass) bestTrade(f *loadGroup, from *node) (best trade) {
	scanned := 0
	consider := func(r *rangeState) {
		if !p.canMoveLeader(r) || p.measuring(r) || r.id() == systemRange {
			return
		}
		for _, replica := range r.desc.GetReplicas() {
			to := p.c.nodes[ids.NodeID(replica.GetNodeId())]
			gain := f.moveGain(f.of.of(r.load), from, to)
			if gain <= best.gain || !p.c.canLead(r, to) || r.rank(to) > r.rank(from) ||
				!p.hasCPUHeadroom(f, r, to) {
				continue
			}
			t := trade{r: r, from: from, to: to, gain: gain}
			if !p.keepsCounts(from, to) && !p.findExchange(f, &t) {
				continue
			}
			if t.gain > best.gain {
				best = t
			}
		}
	}
	from.sched.warm.descend(maxLoad, func(w warmth) bool {
		scanned++
		consider(p.c.dir.byID[w.id])
		return scanned < maxWarmScan
	})
	if best.r == nil { // no warm range qualifies; try the others
		p.examine(&from.leads, maxWarmScan, func(r *rangeState) bool { consider(r); return false })
	}
	return best
}

// maxWarmScan limits the ranges examined for one transfer.
const maxWarmScan = 256

// measuring reports whether r's new leader is still measuring its load. Until it finishes,
// load-based rebalancing skips r.
func (p *pass) measuring(r *rangeState) bool {
	_, settling := p.c.sched.warmups[r.id()]
	return settling
}

// keepsCounts reports whether a transfer would leave the leader counts at least as balanced,
// measured by the sum of their squared distances from the allowed band. Every transfer by
// balanceLeaderCounts lowers that sum, even if leader preferences keep all counts outside the band,
// so no two transfers undo each other.
func (p *pass) keepsCounts(from, to *node) bool {
	slack := slackOf(p.mean)
	out := func(n *node, change int) float64 {
		d := float64(n.leaders()+change) - p.mean
		excess := max(0, max(d, -d)-slack)
		return excess * excess
	}
	return out(from, -1)+out(to, +1) <= out(from, 0)+out(to, 0)
}

// findExchange adds a reverse transfer to a trade, choosing the coldest range that can move and
// still leaves the trade worthwhile. Two hot ranges are never swapped, because their load
// measurements are too imprecise.
func (p *pass) findExchange(f *loadGroup, t *trade) bool {
	lowest := int64(0)
	p.examine(&t.to.leads, maxExchangeScan, func(r *rangeState) (enough bool) {
		l := f.of.of(r.load)
		if t.back != nil && l >= lowest || l > f.of.of(t.r.load)/2 || !p.canMoveLeader(r) ||
			!p.c.canLead(r, t.from) || r.rank(t.from) > r.rank(t.to) || r.id() == systemRange {
			return false
		}
		if gain := f.moveGain(f.of.of(t.r.load)-l, t.from, t.to); gain > 0 {
			t.back, t.gain, lowest = r, gain, l
		}
		return t.back != nil && lowest == 0
	})
	return t.back != nil
}

// maxExchangeScan limits the ranges examined for an exchange.
const maxExchangeScan = 128

// hasCPUHeadroom reports whether a node would stay within its CPU limit if it took over r to
// balance another kind of load.
func (p *pass) hasCPUHeadroom(f *loadGroup, r *rangeState, to *node) bool {
	if f.of == ofCPU {
		return true
	}
	var sum int64
	for _, n := range p.leaders {
		sum += n.projectedLoad().cpu
	}
	cpu := gaugeLimit(spreadCPU, sum/int64(max(1, len(p.leaders))))
	return to.projectedLoad().cpu+r.load.cpu <= cpu
}

func gaugeLimit(g gauge, mean int64) int64 {
	return (&loadGroup{limits: g.limits(), mean: mean}).limit()
}

// The hot-node scheduler handles sustained overload that the other schedulers cannot fix. It
// transfers leaders to balance reads. If a hot range has no voter on a lightly loaded node, it
// moves a replica to such a node. A range that is too hot for any node is split by its leader
// instead.
const (
	// coolDown is the minimum time between load-based moves off one node, so that the effect of
	// each can be measured.
	coolDown = 10 * time.Second
	// coolTried limits the targets tried for a hot replica, coolest first. maxHotScan limits the
	// ranges examined on a hot node, hottest first.
	coolTried  = 16
	maxHotScan = 64
)

// coolNodes plans operators that take load off hot nodes.
func coolNodes(p *pass) verdict {
	worst := balanced
	if len(p.leaders) >= 2 {
		p.updateMean()
		reads := p.gaugeNodes(hotReads, p.leaders)
		worst = max(p.shedLoad(reads, kindHot), p.coolByMove(reads, p.leaders))
		cpu := p.gaugeNodes(hotCPU, p.leaders)
		worst = max(worst, p.coolByMove(cpu, p.leaders))
	}
	var holders []*node
	for _, id := range p.c.order {
		if n := p.c.nodes[id]; n.desc != nil && n.full && n.phase >= phaseLive && !n.sheds() {
			holders = append(holders, n)
		}
	}
	if len(holders) >= 2 {
		writes := p.gaugeNodes(hotWrites, holders)
		worst = max(worst, p.coolByMove(writes, holders))
	}
	return worst
}

// coolByMove plans at most one replica move for each hot node of a group.
func (p *pass) coolByMove(f *loadGroup, nodes []*node) verdict {
	v := balanced
	if f.wait {
		v = watching
	}
	cool := slices.Clone(nodes)
	for _, from := range f.over {
		switch {
		case f.load(from) <= f.limit(): // already fixed by operators planned in this pass
			continue
		case from.sched.coolUntil > p.c.now:
			v = max(v, watching)
			continue
		case p.full(p.left.moves):
			return acted
		}
		slices.SortStableFunc(cool, func(a, b *node) int {
			return cmp.Compare(f.load(a), f.load(b))
		})
		op, t := p.coolest(f, from, cool)
		if op == nil {
			v = max(v, blocked)
			continue
		}
		from.sched.coolUntil = p.c.now + coolDown
		p.move(op)
		p.planExchange(kindHot, t)
		v = acted
	}
	return v
}

// coolest returns an operator that moves the hottest movable range off a node, or nil. t describes
// the reverse leadership transfer, if one is needed.
func (p *pass) coolest(f *loadGroup, from *node, cool []*node) (found *operator, t trade) {
	scanned := 0
	set := &from.sched.warm
	if f.of == ofWrites {
		set = &from.sched.writeHeavy
	}
	set.descend(maxLoad, func(w warmth) bool {
		r := p.c.dir.byID[w.id]
		if p.canRebalance(r) && !p.measuring(r) && r.id() != systemRange {
			found, t = p.coolTo(f, r, from, cool)
		}
		scanned++
		return found == nil && scanned < maxHotScan
	})
	return found, t
}

// maxLoad is greater than any real load.
const maxLoad = int64(1) << 62

// coolTo returns an operator that moves a replica of r to one of the least loaded nodes, or nil.
// For write load, it moves the hot node's own replica. Other load affects only the leader, so it
// moves a follower and transfers leadership to it, with a reverse transfer if that is needed to
// keep leader counts balanced.
func (p *pass) coolTo(f *loadGroup, r *rangeState, from *node, cool []*node) (*operator, trade) {
	what := f.of.of(r.load)
	for _, to := range cool[:min(len(cool), coolTried)] {
		if f.moveGain(what, from, to) == 0 || !to.mayHold() ||
			!p.c.mayReceiveForBalance(to, r.load.bytes) {
			continue
		}
		var steps []step
		t := trade{r: r, from: from, to: to}
		if f.of == ofWrites {
			if p.c.limitsPeers() {
				steps = p.coolingSteps(f, r, from, to)
			} else if p.c.mayReplace(r, from, to) {
				steps = p.c.moveSteps(r, from.id, to.id)
			}
		} else if to.mayLead() && r.rank(to) <= r.rank(from) && p.hasCPUHeadroom(f, r, to) &&
			(p.keepsCounts(from, to) || p.left.transfers > 0 && p.findExchange(f, &t)) {
			steps = p.newLeader(f, r, from, to)
		}
		if steps != nil {
			return newOperator(r, kindHot, fmt.Sprintf(
				"the load on %v is %s, and on %v %s; this range accounts for %s", from.id, f.of.format(f.load(from)),
				to.id, f.of.format(f.load(to)), f.of.format(what)), steps...), t
		}
	}
	return nil, trade{}
}

// newLeader returns steps that move r's most loaded follower to a node and transfer leadership
// there, or nil if no follower can move.
func (p *pass) newLeader(f *loadGroup, r *rangeState, from, to *node) []step {
	if p.c.limitsPeers() {
		return p.coolingSteps(f, r, from, to)
	}
	var out *node
	for _, o := range r.desc.GetReplicas() {
		n := p.c.nodes[ids.NodeID(o.GetNodeId())]
		if n == nil || n == from || !p.c.mayReplace(r, n, to) {
			continue
		}
		if out == nil || f.load(n) > f.load(out) {
			out = n
		}
	}
	if out == nil {
		return nil
	}
	return append(p.c.moveSteps(r, out.id, to.id), step{kind: transferLeader, node: to.id})
}
