package placement

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The kinds of data movement, which index MovementKinds.
const (
	catchingUp = iota
	repairing  // includes decommissioning and rules
	rebalancing
	movementKinds
)

// MovementKinds returns the values of adminpb.Movement.Kind.
func MovementKinds() []string { return []string{"catch-up", "repair", "rebalancing"} }

const (
	// A rate is measured over the last movementSamples samples.
	movementEvery   = time.Second
	movementSamples = 30
	// A movement has ended if it has had no operator for movementPause.
	movementPause = 2 * time.Second
)

// movements holds recent samples of the bytes that remain to be copied.
type movements struct {
	next    time.Duration
	until   [movementKinds]time.Duration
	samples [movementKinds][]movementSample
}

type movementSample struct {
	at   time.Duration
	left int64
}

// lagOf returns the bytes that a voter lacks, or 0 unless it is far behind.
func (r *rangeState) lagOf(p *metapb.Replica) int64 {
	for _, lag := range r.behind {
		if lag.GetReplicaId() == p.GetReplicaId() {
			return lag.GetBytes()
		}
	}
	return 0
}

// bytesLeft estimates what each kind of movement has yet to copy, and returns the nodes that are
// catching up. Repair and rebalancing count only while they have operators.
func (c *cluster) bytesLeft() (left [movementKinds]int64, behind []uint64) {
	for _, id := range c.order {
		if n := c.nodes[id]; n.behind > 0 && n.phase >= phaseLive && n.reported {
			left[catchingUp], behind = left[catchingUp]+n.behind, append(behind, uint64(id))
		}
	}
	until := &c.movements.until
	c.ops.Scan(func(_ uint64, op *operator) bool {
		switch {
		case op.from != 0:
		case op.kind == kindRepair, op.kind == kindDecommission, op.kind == kindRule:
			until[repairing] = c.now + movementPause
		case op.kind == kindBytes, op.kind == kindCopyset, op.kind == kindHot:
			until[rebalancing] = c.now + movementPause
			op.snapshots(c, func(r *rangeState, _ ids.NodeID, _ bool) {
				left[rebalancing] += r.load.bytes
			})
		}
		return true
	})
	if c.now < until[repairing] {
		left[repairing] = c.missing
	}
	if c.now < until[rebalancing] {
		c.influence()
		left[rebalancing] += newByteBalancer(&pass{c: c}).imbalance()
	}
	return left, behind
}

// imbalance returns the bytes that must move to bring all nodes within the slack. Rules may keep
// some of them from moving.
func (l *byteBalancer) imbalance() int64 {
	var surplus, deficit float64
	for _, h := range l.nodes {
		surplus += max(0, h.fill()-l.meanFill-l.slack) * h.capacity
		deficit += max(0, l.meanFill-l.slack-h.fill()) * h.capacity
	}
	data := 1 - emptyReplicaBytes/max(l.meanWeight, emptyReplicaBytes) // its share of the weight
	return int64(max(surplus, deficit) * data)
}

func (c *cluster) measureMovements() {
	m := &c.movements
	if c.now < m.next {
		return
	}
	m.next = c.now + movementEvery
	left, _ := c.bytesLeft()
	for k, samples := range m.samples {
		if len(samples) == movementSamples {
			samples = samples[1:]
		}
		if left[k] == 0 || len(samples) > 0 && left[k] > samples[0].left {
			samples = samples[:0] // more work has appeared, so earlier samples say nothing
		}
		m.samples[k] = append(samples, movementSample{c.now, left[k]})
	}
}

func (c *cluster) describeMovements() (all []*adminpb.Movement) {
	left, behind := c.bytesLeft()
	for k, name := range MovementKinds() {
		if left[k] <= 0 {
			continue
		}
		m := &adminpb.Movement{Kind: name, BytesLeft: uint64(left[k])}
		if s := c.movements.samples[k]; len(s) > 1 && s[0].left > left[k] {
			m.BytesPerSecond = uint64(float64(s[0].left-left[k]) / (c.now - s[0].at).Seconds())
		}
		if k == catchingUp {
			m.Nodes = behind
		}
		all = append(all, m)
	}
	return all
}
