package placement

import (
	"context"
	"log/slog"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
)

func (d *Driver) advanceAll() {
	var all []*operator
	d.cluster.ops.Scan(func(_ uint64, op *operator) bool {
		all = append(all, op)
		return true
	})
	for _, op := range all {
		d.advance(op)
	}
}

// advance advances one operator, and ends it if it has finished or cannot succeed.
func (d *Driver) advance(op *operator) {
	before := op.at
	for _, id := range [...]ids.RangeID{op.rng, op.other} {
		// The steps were planned for this leader, so keep it if possible.
		if r := d.cluster.dir.byID[id]; r != nil && r.dormant && !d.cluster.canWake(r) {
			d.cluster.reassign(r)
		}
	}
	result, why := op.advance(d.cluster)
	d.cluster.adaptWindows(op, before)
	if result != running {
		d.end(op, result, why)
		return
	}
	if op.at != before {
		d.log.Debug("operator advanced", "range", uint64(op.rng), "op", op.steps[op.at].String())
	}
}

// end removes an operator and schedules a check of its ranges.
func (d *Driver) end(op *operator, result outcome, why string) {
	c := d.cluster
	c.removeOperator(op)
	c.unbalanced = true
	c.history.ended.push(ended{op: op, at: c.now, outcome: result, err: why})
	d.counts.end(op.kind, result)
	ctx, level := context.Background(), level(op)
	switch result {
	case failed:
		d.log.Warn("operator failed", "range", uint64(op.rng), "op", op.String(), "error", why)
	case cancelled:
		d.log.Log(ctx, level, "operator cancelled",
			"range", uint64(op.rng), "op", op.String(), "reason", why)
	default:
		d.log.Log(ctx, level, "operator done", "range", uint64(op.rng), "op", op.String())
	}
	c.recordSnapshotOutcome(op, result)
	c.findScatter(op.scatter).record(c, op, result)
	for _, id := range [...]ids.RangeID{op.rng, op.other} {
		r := c.dir.byID[id]
		if r == nil {
			continue
		}
		switch result {
		case failed:
			c.startCooldown(r, baseCooldown<<min(r.failures, maxCooldownDoublings))
			r.failures++
			r.avoid, r.lateLeader = 0, 0
			switch s := op.steps[op.at]; s.kind {
			case addLearner, catchUp, promote, swap:
				r.avoid = s.node
			case transferLeader:
				r.lateLeader = s.node
			}
		case succeeded:
			if op.steps[0].kind != removeLearner {
				// cleanup after a failure does not reset the backoff
				r.failures, r.avoid = 0, 0
			}
			if op.from != 0 || op.kind == kindBytes || op.kind == kindHot {
				// Delay further rebalancing of this range. Repairs ignore this cooldown.
				c.startCooldown(r, baseCooldown)
			}
		}
		c.review(r)
		c.trackMergeCandidate(r)
	}
}

// recordSnapshotOutcome starts or resets the backoff of the nodes that op sent snapshots to, so
// that rebalancing does not keep choosing a node on which snapshots fail.
func (c *cluster) recordSnapshotOutcome(op *operator, result outcome) {
	for i, s := range op.steps {
		if s.kind != catchUp {
			continue
		}
		n := c.node(s.node)
		switch {
		case i < op.at:
			c.trust(n)
		case result == failed && i == op.at:
			c.shun(n)
		}
	}
}

// startCooldown blocks rebalancing of r for a while. After a failure it blocks all operators except
// manual requests.
func (c *cluster) startCooldown(r *rangeState, pause time.Duration) {
	r.cooldownUntil = c.now + pause
	c.timers.Set(rangeTimer{until: r.cooldownUntil, id: r.id()})
}

// plan starts operators within the limits: repairs first, then merges and rebalancing.
func (d *Driver) plan() {
	c := d.cluster
	c.sweepSome()
	paused := c.settings.GetPaused()
	if paused && len(c.sched.scatters) == 0 {
		return
	}
	left := d.left()
	if !paused { // while paused, only manual scatters continue
		d.splitForNewQuotas()
		d.repair(&left)
		d.merge(&left)
	}
	ops, _ := c.schedule(left)
	for _, op := range ops {
		d.begin(op)
	}
}

// left returns how many more operators may start.
func (d *Driver) left() budget {
	c := d.cluster
	transfers := max(d.cfg.MaxTransfers, len(c.dir.byID)/rangesPerTransfer)
	b := budget{
		transfers: roundtrip.Widen(transfers, d.cfg.RoundTrip()),
		limit:     c.moveLimit(d.cfg.MaxMoves),
	}
	b.moves, b.splitBytes = b.limit, int64(d.cfg.MaxMoves)*defaults.RangeSize
	c.ops.Scan(func(_ uint64, op *operator) bool {
		switch {
		case op.from != 0:
			b.transfers--
		case op.kind == kindSplit:
			b.splitBytes -= c.splitCost(op)
		case op.kind != kindMerge: // merges have a separate limit
			b.moves--
		}
		return true
	})
	return b
}

// repair starts operators for queued ranges, most at risk first. The work per Step is bounded.
func (d *Driver) repair(left *budget) {
	c := d.cluster
	var paced []repairItem
	quota := min(left.moves, maxBegun)
	counted := quota > 0 && c.awaitsSender.Len() > 0
	if counted {
		c.influence()
		c.resumeSenders()
	}
	for scanned := 0; scanned < maxChecks && quota > 0 && len(paced) < maxPaced; scanned++ {
		r := c.nextToCheck()
		if r == nil {
			break
		}
		if !counted {
			c.influence()
			counted = true
		}
		c.checks++
		switch p := check(c, r); {
		case p.wholeSet:
			c.checkQueue.Delete(r.rest())
		case c.reassign(r): // its review has queued it again
		case p.op != nil && p.op.kind == kindSplit && left.splitBytes <= 0:
			paced = append(paced, r.repairItem())
		case p.op != nil && p.op.kind == kindSplit:
			d.begin(p.op)
			left.splitBytes -= c.splitCost(p.op)
		case p.op != nil:
			d.begin(p.op)
			c.expect(p.op)
			left.moves--
			quota--
		case p.lasting:
			c.timers.Set(rangeTimer{until: c.now.Truncate(retryLasting) + retryLasting, id: r.id()})
		case p.why != "":
			c.timers.Set(rangeTimer{until: c.now + retryAfter, id: r.id()})
		case p.paced && !c.maySend(c.nodes[r.leader]):
			c.awaitSender(r)
		case p.paced:
			paced = append(paced, r.repairItem())
		}
	}
	for _, w := range paced {
		c.checkQueue.Set(w)
	}
}

// merge starts the merges that are due, if repairs have left any budget for moves.
func (d *Driver) merge(left *budget) {
	c := d.cluster
	running := 0
	c.ops.Scan(func(_ uint64, op *operator) bool {
		if op.other != 0 {
			running++
		}
		return true
	})
	limit := max(minMerges, c.registered/nodesPerMerge)
	for scanned := 0; scanned < maxMergeScan && running < limit && left.moves > 0; scanned++ {
		op, more := c.nextMerge()
		if op != nil {
			d.begin(op)
			c.expect(op)
			running++
		}
		if !more {
			return
		}
	}
}

// level returns the log level for an operator's start and end. Operators that only transfer
// leadership are logged at debug level, since one restart can cause tens of thousands of them.
func level(op *operator) slog.Level {
	if op.from != 0 {
		return slog.LevelDebug
	}
	return slog.LevelInfo
}

func (d *Driver) begin(op *operator) {
	d.cluster.addOperator(op)
	d.counts.begun[op.kind]++
	d.log.Log(context.Background(), level(op), "operator started",
		"range", uint64(op.rng), "op", op.String())
}

// counts holds operator totals since the process started.
type counts struct {
	begun, done, failed, cancelled [kinds]uint64
}

func (n *counts) end(k kind, o outcome) {
	switch o {
	case failed:
		n.failed[k]++
	case cancelled:
		n.cancelled[k]++
	default:
		n.done[k]++
	}
}

// Count holds the totals for one kind of operator since the process started.
type Count struct {
	Kind                           string
	Begun, Done, Failed, Cancelled uint64
}

// Counts returns this driver's operator totals by kind, across all tenures.
func (d *Driver) Counts() []Count {
	all := make([]Count, kinds)
	for k := range kinds {
		all[k] = Count{kind(k).String(), d.counts.begun[k], d.counts.done[k], d.counts.failed[k],
			d.counts.cancelled[k]}
	}
	return all
}

// Tokens is the number of snapshots in flight to and from a node.
type Tokens struct {
	Node               ids.NodeID
	Receiving, Sending int
}

// Tokens returns the snapshots in flight for each registered node, ordered by ID.
func (d *Driver) Tokens() []Tokens {
	c := d.cluster
	c.influence()
	var all []Tokens
	for _, id := range c.order {
		if n := c.nodes[id]; n.desc != nil && !n.gone() {
			all = append(all, Tokens{id, n.pending.receiving, n.pending.sending})
		}
	}
	return all
}
