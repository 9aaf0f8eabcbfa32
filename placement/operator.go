package placement

import (
	"fmt"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// kind is the purpose of an operator.
type kind uint8

const (
	kindRepair       kind = iota // fix missing, dead or surplus replicas
	kindDrain                    // move leaders off a draining node
	kindDecommission             // empty a decommissioning node
	kindRule                     // enforce a placement rule
	kindLeaders                  // balance leaders by count or load
	kindBytes                    // balance replicas by size
	kindHot                      // move load off a hot node
	kindMerge                    // merge small, cold neighbors
	kindSplit                    // split at a rule boundary
	kindRequest                  // requested by an administrator
	kindCopyset                  // remove excess peers
	kinds            = iota
)

// String returns the name used in listings and metrics.
func (k kind) String() string {
	return [...]string{"repair", "drain", "decommission", "rule", "balance-leaders",
		"balance-bytes", "hot", "merge", "split", "request", "copyset"}[k]
}

// resendAfter is how long to wait for a command's effect before resending it.
const resendAfter = time.Second

// operator is a sequence of steps that changes one range or merges two, along with the reason for
// the change.
type operator struct {
	id    uint64      // increases within a tenure; 0 until started
	rng   ids.RangeID // the range, or the left side of a merge
	other ids.RangeID // the right side of a merge, or 0; both ranges are reserved
	kind  kind
	// the old leader if the operator only transfers leadership (see MaxTransfers), or 0
	from   ids.NodeID
	blame  ids.NodeID // the node whose replica is being replaced, or 0
	reason string
	steps  []step

	scatter uint64 // ID of its scatter job, or 0

	at       int    // index of the current step
	topology uint64 // cluster.topology at the start; see obsoleteReason
	created  time.Duration
	begun    time.Duration // start of the current step
	sent     time.Duration // time of the last command
	sentFor  sentFor
	indexed  [2]ids.NodeID // leaders of its ranges, under which it is indexed; see cluster.index
}

// sentFor is the state that a command was built for. If it changes, a new command is sent
// immediately.
type sentFor struct {
	at         int
	generation ids.Generation
	other      ids.Generation
	leader     ids.NodeID
	term       ids.Term
}

func newOperator(r *rangeState, k kind, reason string, steps ...step) *operator {
	return &operator{rng: r.id(), kind: k, reason: reason, steps: steps, sent: never}
}

// newTransfer returns an operator that only transfers leadership. It fails if a third node becomes
// the leader.
func newTransfer(r *rangeState, k kind, to ids.NodeID, reason string) *operator {
	op := newOperator(r, k, reason, step{kind: transferLeader, node: to})
	op.from = r.leader
	return op
}

// holds reports whether the operator has reserved a range.
func (op *operator) holds(id ids.RangeID) bool { return id == op.rng || id == op.other }

// rangeOf returns the range that a step applies to, or nil if it no longer exists.
func (op *operator) rangeOf(c *cluster, s step) *rangeState {
	if s.of != 0 {
		return c.dir.byID[s.of]
	}
	return c.dir.byID[op.rng]
}

// String formats the operator and its steps for logs and messages.
func (op *operator) String() string {
	return fmt.Sprintf("%v: %s (%s)", op.rng, op.reason, strings.Join(op.stepNames(), ", "))
}

func (op *operator) stepNames() []string {
	steps := make([]string, len(op.steps))
	for i, s := range op.steps {
		steps[i] = s.String()
	}
	return steps
}

// outcome is the status of an operator.
type outcome uint8

const (
	running outcome = iota
	succeeded
	failed
	cancelled // became unnecessary; not a failure
)

// String returns the name used in listings.
func (o outcome) String() string {
	return [...]string{"running", "done", "failed", "cancelled"}[o]
}

// advance skips the steps that range reports show to be finished, and returns the operator's
// status.
func (op *operator) advance(c *cluster) (outcome, string) {
	for ; op.at < len(op.steps); op.at, op.begun = op.at+1, c.now {
		s := op.steps[op.at]
		r := op.rangeOf(c, s)
		if r == nil {
			return failed, "the range no longer exists"
		}
		if s.finished(r) {
			continue
		}
		if op.balancesDormant(r) {
			return cancelled, "the range is dormant"
		}
		if op.from != 0 && op.from != r.leader {
			return failed, fmt.Sprintf("%v is no longer the leader", op.from)
		}
		if why := s.failReason(c, r); why != "" {
			return failed, why
		}
		if op.topology != c.topology {
			if why := op.obsoleteReason(c, r); why != "" {
				return cancelled, why
			}
		}
		if op.kind == kindRepair && op.blame != 0 && s.kind == addLearner &&
			c.phaseOf(r, c.node(op.blame)) > phaseDead {
			return cancelled, fmt.Sprintf("the replica on %v has recovered", op.blame)
		}
		if c.now-op.begun > s.timeout(r) {
			why := fmt.Sprintf("step %q timed out after %s", s, formatDuration(s.timeout(r)))
			if held := s.deferReason(c, r); held != "" {
				why += ": " + held
			}
			return failed, why
		}
		return running, ""
	}
	return succeeded, ""
}

// balancesDormant reports whether the operator would wake its range only to balance leaders.
func (op *operator) balancesDormant(r *rangeState) bool {
	return op.kind == kindLeaders && r.dormant
}

// commandFor returns the command to send to node n now, or nil.
func (op *operator) commandFor(c *cluster, n ids.NodeID) *metapb.Order {
	if op.at >= len(op.steps) {
		return nil
	}
	s := op.steps[op.at]
	r := op.rangeOf(c, s)
	if r == nil || r.leader != n || op.balancesDormant(r) {
		return nil
	}
	now := sentFor{at: op.at, generation: r.generation(), leader: n, term: r.term}
	if other := c.dir.byID[s.other]; other != nil {
		now.other = other.generation()
	}
	if now == op.sentFor && c.now-op.sent < resendAfter {
		return nil
	}
	order := s.command(c, r, op.reason)
	if order != nil {
		op.sent, op.sentFor = c.now, now
	}
	return order
}

// snapshots visits the nodes that are receiving, or are about to receive, a snapshot for this
// operator. sends is false for a reservation that follows another snapshot of the same leader.
func (op *operator) snapshots(c *cluster, visit func(r *rangeState, to ids.NodeID, sends bool)) {
	leading, first := true, true
	for _, s := range op.steps[op.at:] {
		leading = leading && (s.kind == addLearner || s.kind == catchUp)
		if !leading && !s.reserved {
			return
		}
		if r := op.rangeOf(c, s); r != nil && s.kind == catchUp && !s.finished(r) {
			visit(r, s.node, leading || first)
			first = false
		}
	}
}

// addOperator starts op. It is indexed by ID, range and leader, so that a reply to a report only
// examines that node's operators.
func (c *cluster) addOperator(op *operator) {
	c.lastOperator++
	op.id, op.created, op.begun, op.topology = c.lastOperator, c.now, c.now, c.topology
	c.ops.Set(op.id, op)
	c.opByRange[op.rng] = op
	if op.other != 0 {
		c.opByRange[op.other] = op
	}
	c.index(op)
	c.trackMove(op)
}

// trackMove records the replica changes of a new operator for the schedulers.
func (c *cluster) trackMove(op *operator) {
	if r := c.dir.byID[op.rng]; r != nil && op.from == 0 {
		c.trackPeers(r, op)
	}
	for _, s := range op.steps {
		if s.kind == addLearner && op.kind != kindCopyset {
			c.node(s.node).sched.movedAt = c.now
		}
	}
}

func (c *cluster) removeOperator(op *operator) {
	c.ops.Delete(op.id)
	for _, id := range [...]ids.RangeID{op.rng, op.other} {
		if c.opByRange[id] == op {
			delete(c.opByRange, id)
		}
	}
	for _, n := range op.indexed {
		if n != 0 {
			c.node(n).ops.Delete(op.id)
		}
	}
	op.indexed = [2]ids.NodeID{}
}

// index registers op with the nodes that currently lead its ranges.
func (c *cluster) index(op *operator) {
	var now [2]ids.NodeID
	for i, id := range [...]ids.RangeID{op.rng, op.other} {
		if r := c.dir.byID[id]; r != nil {
			now[i] = r.leader
		}
	}
	for _, n := range op.indexed {
		if n != 0 {
			c.node(n).ops.Delete(op.id)
		}
	}
	for _, n := range now {
		if n != 0 {
			c.node(n).ops.Set(op.id, op)
		}
	}
	op.indexed = now
}

// busy reports whether the range has a running operator.
func (c *cluster) busy(id ids.RangeID) bool { return c.opByRange[id] != nil }

// influence recomputes the pending effect of running operators on every node.
func (c *cluster) influence() {
	for _, n := range c.nodes { // order-free
		n.pending = pending{}
	}
	c.ops.Scan(func(_ uint64, op *operator) bool {
		c.expect(op)
		return true
	})
}

// expect adds an operator's pending effect to its nodes. The operator need not have started.
func (c *cluster) expect(op *operator) {
	for _, s := range op.steps[op.at:] {
		r := op.rangeOf(c, s)
		if r == nil {
			continue
		}
		s.effect(c, r, func(n ids.NodeID, replicas, leaders int, l load) {
			p := &c.node(n).pending
			p.replicas += replicas
			p.leaders += leaders
			p.load.add(l)
		})
	}
	op.snapshots(c, func(r *rangeState, to ids.NodeID, sends bool) {
		p := &c.node(to).pending
		p.receiving++
		p.receivingBytes += r.load.bytes
		if sends && r.leader != 0 {
			c.node(r.leader).pending.sending++
		}
	})
}

// pending is the change that running operators will make to a node.
type pending struct {
	replicas, leaders int
	load              load
	// Snapshots in flight.
	receiving, sending int
	receivingBytes     int64
}
