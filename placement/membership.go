package placement

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Short names for the membership states, in the order that a leaving node goes through them.
const (
	memberActive          = metapb.NodeStanding_NODE_STANDING_ACTIVE
	memberDraining        = metapb.NodeStanding_NODE_STANDING_DRAINING
	memberDecommissioning = metapb.NodeStanding_NODE_STANDING_DECOMMISSIONING
	memberDecommissioned  = metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED
)

// ErrRefused means that an administrator's request is unsafe or impossible, and that nothing has
// changed. The wrapping error gives the reason.
var ErrRefused = errors.New("refused")

// leaving holds the baseline for a node's drain or decommission progress.
type leaving struct {
	since    time.Duration // when this driver learned of the membership change
	leaders  int           // this and the following fields are the peak values since that time
	replicas int
	bytes    int64
}

// setMembership records n's membership state and schedules the resulting reviews.
func (c *cluster) setMembership(n *node, to metapb.NodeStanding, version hlc.Timestamp) {
	if version < n.membershipVersion {
		return // stale read
	}
	n.membershipVersion = version
	c.registryVersion = max(c.registryVersion, version)
	if n.membership == to {
		return
	}
	wasGone := n.gone()
	n.membership = to
	if n.desc != nil && wasGone != n.gone() {
		if wasGone {
			c.registered++
		} else {
			c.registered--
		}
	}
	n.leaving = leaving{since: c.now}
	i, listed := slices.BinarySearch(c.leaving, n.id)
	wants := to == memberDraining || to == memberDecommissioning
	switch {
	case wants && !listed:
		c.leaving = slices.Insert(c.leaving, i, n.id)
	case !wants && listed:
		c.leaving = slices.Delete(c.leaving, i, i+1)
	}
	c.observeLeaving(n)
	c.topology++
	c.updatePhase(n)
	c.reviewOf(n)
	c.nodesChanged()
}

// observeLeaving updates the peak values of a leaving node.
func (c *cluster) observeLeaving(n *node) {
	l := &n.leaving
	l.leaders, l.replicas = max(l.leaders, n.leads.Len()), max(l.replicas, n.holds.Len())
	l.bytes = max(l.bytes, n.load.bytes)
}

// SetStanding sets the membership state of all the given nodes or of none, to drain, undrain
// (ACTIVE) or decommission them. It is idempotent. done is called once, possibly before SetStanding
// returns.
//
// The error wraps ErrRefused if the change would lose quorums or leave too few nodes for a rule, or
// if a node is already decommissioned or unknown (then it also wraps ErrUnknownNode). It wraps
// ErrRetry if the driver is not ready or its tenure ended; some nodes may then have changed, and a
// retry changes the rest.
func (d *Driver) SetStanding(
	of []ids.NodeID, want metapb.NodeStanding, done func([]*adminpb.NodeProgress, error),
) {
	todo, err := d.toChange(of, want)
	if err != nil {
		done(nil, err)
		return
	}
	d.changeMembership(todo, want, func(err error) {
		if err != nil {
			done(nil, err)
			return
		}
		var all []*adminpb.NodeProgress
		for _, id := range of {
			all = append(all, d.progress(d.cluster.nodes[id], maxStuckScan/len(of)))
		}
		done(all, nil)
	})
}

// changeMembership updates the nodes, all at once. If another driver has decommissioned one of them
// in the meantime, the other updates are rolled back.
func (d *Driver) changeMembership(todo []*node, want metapb.NodeStanding, done func(error)) {
	was := map[*node]metapb.NodeStanding{}
	for _, n := range todo {
		was[n] = n.membership
	}
	wanted := func(*node) metapb.NodeStanding { return want }
	d.storeAll(todo, "changing node membership state", wanted, func(changed []*node, err error) {
		if !errors.Is(err, ErrRefused) {
			done(err)
			return
		}
		old := func(n *node) metapb.NodeStanding { return was[n] }
		d.storeAll(changed, "reverting node membership state", old,
			func([]*node, error) { done(err) })
	})
}

// storeAll writes the states of some nodes concurrently. It then passes done the nodes whose writes
// have succeeded, and one of the errors, which is a refusal if there was any.
func (d *Driver) storeAll(
	nodes []*node, message string, state func(*node) metapb.NodeStanding, done func([]*node, error),
) {
	if len(nodes) == 0 {
		done(nil, nil)
		return
	}
	var stored []*node
	var failure error
	left := len(nodes)
	for _, n := range nodes {
		d.log.Info(message, "node", uint64(n.id), "op", describeMembership(state(n)))
		d.storeMembership(n.id, state(n), func(err error) {
			if err == nil {
				d.cancelObsolete(n)
				stored = append(stored, n)
			} else if !errors.Is(failure, ErrRefused) {
				failure = err
			}
			if left--; left == 0 {
				done(stored, failure)
			}
		})
	}
}

// toChange validates a membership change and returns the nodes that are not yet in the wanted
// state.
func (d *Driver) toChange(of []ids.NodeID, want metapb.NodeStanding) (todo []*node, err error) {
	c := d.cluster
	switch {
	case !d.Active():
		return nil, fmt.Errorf("%w: this node is not the placement driver", meta.ErrRetry)
	case !d.planning:
		return nil, fmt.Errorf("%w: not all nodes have reported their ranges yet", meta.ErrRetry)
	case d.membershipWrites > 0:
		// Serialize changes: two that are safe alone may be unsafe together.
		return nil, fmt.Errorf("%w: another membership change is in progress", meta.ErrRetry)
	}
	for _, id := range of {
		switch n := c.nodes[id]; {
		case n == nil || n.desc == nil:
			return nil, fmt.Errorf("%w: %w: %v", ErrRefused, ErrUnknownNode, id)
		case want == n.membership || slices.Contains(todo, n):
		case want == memberDecommissioning && n.gone():
			// already done; the caller may be retrying after a lost reply
		case n.gone():
			return nil, fmt.Errorf("%w: %v is permanently decommissioned: start it with an empty directory to add it as a new node", ErrRefused, id)
		case want >= memberDecommissioned || want < memberActive:
			return nil, fmt.Errorf("%w: a node becomes decommissioned automatically once it is empty: request decommissioning instead", ErrRefused)
		default:
			todo = append(todo, n)
		}
	}
	if want == memberActive || len(todo) == 0 {
		return todo, nil
	}
	return todo, c.mayLeave(todo, want)
}

// storeMembership writes a node's membership state to range 1.
func (d *Driver) storeMembership(id ids.NodeID, want metapb.NodeStanding, done func(error)) {
	d.writeMembership(id, want, false, done)
}

// writeMembership implements storeMembership. With force, a node may become decommissioned from any
// state.
func (d *Driver) writeMembership(
	id ids.NodeID, want metapb.NodeStanding, force bool, done func(error),
) {
	d.membershipWrites++
	key := meta.MembershipKey(id)
	d.edits.Start(&meta.Edit{
		Key: key,
		Decide: func(old []byte, version hlc.Timestamp) ([]byte, bool, error) {
			known, err := decodeMembership(key, old, version)
			if err != nil {
				return nil, false, err
			}
			if known == memberDecommissioned && want != known {
				return nil, false, fmt.Errorf("%w: %v is decommissioned", ErrRefused, id)
			}
			if want == memberDecommissioned && known < memberDecommissioning && !force {
				// The decommission was cancelled through another driver.
				return nil, false, fmt.Errorf("%w: %v is not being decommissioned", ErrRefused, id)
			}
			return meta.EncodeNumber(uint64(want)), known != want, nil
		},
		Done: func(value []byte, version hlc.Timestamp, err error) {
			d.membershipWrites--
			var now metapb.NodeStanding
			if err == nil {
				now, err = decodeMembership(key, value, version)
			}
			if err == nil {
				d.cluster.setMembership(d.cluster.node(id), now, version)
			}
			done(err)
		},
	})
}

func decodeMembership(key, value []byte, version hlc.Timestamp) (metapb.NodeStanding, error) {
	if version == 0 {
		return memberActive, nil
	}
	number, err := meta.DecodeNumber(key, value)
	if err == nil && number > math.MaxInt32 {
		err = fmt.Errorf("read %q from range 1: invalid membership state %d", key, number)
	}
	return metapb.NodeStanding(number), err
}

// cancelObsolete cancels operators that a change in n's state has made unnecessary: those that
// replace a replica that can now stay on n, and those that add a replica to n while it is leaving.
func (d *Driver) cancelObsolete(n *node) {
	c := d.cluster
	var idle []*operator
	c.ops.Scan(func(_ uint64, op *operator) bool {
		if op.at >= len(op.steps) {
			return true
		}
		s := op.steps[op.at]
		kept := op.blame == n.id && n.phase > phaseDead && n.membership < memberDecommissioning &&
			s.kind == addLearner
		unwanted := s.node == n.id && (s.kind == addLearner || s.kind == catchUp) && n.sheds()
		if kept || unwanted {
			idle = append(idle, op)
		}
		return true
	})
	for _, op := range idle {
		why := fmt.Sprintf("%v is back", n.id)
		switch {
		case n.sheds():
			why = fmt.Sprintf("%v is %s", n.id, describeMembership(n.membership))
		case op.kind == kindDecommission:
			why = fmt.Sprintf("the decommission of %v was cancelled", n.id)
		}
		d.end(op, cancelled, why)
	}
}

// finishDecommissions tracks the progress of leaving nodes and marks empty ones as decommissioned.
func (d *Driver) finishDecommissions() {
	c := d.cluster
	for _, id := range c.leaving {
		n := c.nodes[id]
		c.observeLeaving(n)
		// If the directory has a gap, or a mark that may be obsolete, the node may hold unknown
		// ranges.
		if n.membership != memberDecommissioning || n.holds.Len() > 0 || n.leads.Len() > 0 ||
			d.membershipWrites > 0 || c.dir.gaps() > 0 || c.doubtful > 0 || c.expected(id) {
			continue
		}
		d.storeMembership(id, memberDecommissioned, func(err error) {
			if err != nil {
				d.log.Warn("cannot mark node as decommissioned", "node", uint64(id), "error", err)
				return
			}
			d.log.Info("node decommissioned", "node", uint64(id))
		})
		return // stop iterating, since c.leaving may have changed
	}
}

// expected reports whether a running operator adds a replica to the node.
func (c *cluster) expected(id ids.NodeID) (yes bool) {
	c.ops.Scan(func(_ uint64, op *operator) bool {
		yes = slices.ContainsFunc(op.steps, func(s step) bool {
			return s.kind == addLearner && s.node == id
		})
		return !yes
	})
	return yes
}

func describeMembership(s metapb.NodeStanding) string {
	switch s {
	case memberActive:
		return "active"
	case memberDraining:
		return "draining"
	case memberDecommissioning:
		return "being decommissioned"
	default:
		return "decommissioned"
	}
}

// RemoveGone decommissions nodes that an administrator has declared permanently lost. Unlike
// SetStanding, it neither waits until they are empty nor requires capacity for their replicas:
// ranges have already been recovered without them, so they must be rejected from now on. Their
// remaining replicas are replaced like those of dead nodes.
//
// A node that still reports is not removed. The error then wraps ErrRetry, because a node that has
// just died briefly counts as live. done is called once, possibly before RemoveGone returns. The
// call is idempotent.
func (d *Driver) RemoveGone(of []ids.NodeID, done func(error)) {
	if !d.Active() || d.membershipWrites > 0 {
		done(fmt.Errorf("%w: placement cannot change membership right now", meta.ErrRetry))
		return
	}
	var next *node
	for _, id := range of {
		switch n := d.cluster.nodes[id]; {
		case n == nil || n.desc == nil:
			done(fmt.Errorf("%w: %w: %v", ErrRefused, ErrUnknownNode, id))
			return
		case n.gone():
		case id == d.cfg.Self || n.reported && n.phase >= phaseLive:
			done(fmt.Errorf("%w: %v is not gone: it is still reporting to the placement driver", meta.ErrRetry, id))
			return
		default:
			next = n
		}
	}
	if next == nil {
		done(nil)
		return
	}
	d.log.Warn("decommissioning a node that was declared gone", "node", uint64(next.id))
	d.writeMembership(next.id, memberDecommissioned, true, func(err error) {
		if err != nil {
			done(err)
			return
		}
		d.cancelObsolete(next)
		d.RemoveGone(of, done)
	})
}

// awaitsReplacement reports whether n was declared lost and still has replicas. Such a node still
// counts toward the number of replicas that a range should have. Otherwise, after one of three
// nodes is lost, placement would remove one of the two remaining replicas.
func (n *node) awaitsReplacement() bool { return n.gone() && n.holds.Len() > 0 }

// leavers is a set of nodes to be drained or decommissioned together.
type leavers struct {
	c     *cluster
	nodes []*node
	among map[*node]bool
}

// mayLeave returns an error if it is unsafe to drain or decommission nodes together.
func (c *cluster) mayLeave(nodes []*node, to metapb.NodeStanding) error {
	l := &leavers{c: c, nodes: nodes, among: make(map[*node]bool, len(nodes))}
	active := false
	for _, n := range nodes {
		l.among[n] = true
		active = active || n.membership == memberActive
	}
	others := 0
	for _, n := range c.nodes { // order-free: a count
		if !l.among[n] && n.desc != nil && n.membership == memberActive && n.phase >= phaseLive {
			others++
		}
	}
	if others == 0 && active {
		last := "is the last node"
		if len(nodes) > 1 {
			last = "are the last nodes"
		}
		return fmt.Errorf("%w: %v %s that can lead ranges: add or undrain a node first",
			ErrRefused, l, last)
	}
	if to >= memberDecommissioning {
		if err := l.checkCapacity(); err != nil {
			return err
		}
	}
	return l.checkQuorums()
}

// String returns the node IDs as a comma-separated list.
func (l *leavers) String() string {
	var all []ids.NodeID
	for _, n := range l.nodes {
		all = append(all, n.id)
	}
	return names(all)
}

// checkCapacity returns an error if the remaining nodes could not satisfy the rules as well as the
// cluster does now. Draining nodes do not count, since they will probably be stopped next. When a
// live node leaves, dead nodes do not count either, or the decommission could wait for them
// forever.
func (l *leavers) checkCapacity() error {
	alive := slices.ContainsFunc(l.nodes, func(n *node) bool { return n.phase > phaseDead })
	for _, r := range l.c.ruleSet.Rules() {
		u := l.c.current(l.c.resolved[r])
		if !l.any(u.Rule) {
			continue
		}
		draining, dead := false, false
		left := l.c.fitting(u.Rule, func(n *node) bool {
			stays := !l.among[n] && u.Allows(n.labels)
			draining = draining || stays && n.membership == memberDraining
			gone := alive && n.phase == phaseDead && n.membership == memberActive
			dead = dead || stays && gone
			return stays && n.membership == memberActive && !gone
		})
		if left >= 1 && oddFloor(min(u.Replicas, left)) >= u.goal() {
			continue
		}
		first := "add a node first"
		switch {
		case draining:
			first = "draining nodes do not count: undrain one or add a node first"
		case dead:
			first = "dead nodes do not count: restart one or add a node first"
		}
		return fmt.Errorf("%w: rule %s needs %d replicas on different nodes, and without %v only %d would remain: %s", ErrRefused, u.Name, u.goal(), l, left,
			first)
	}
	return nil
}

// any reports whether rule r allows replicas on any of the leaving nodes.
func (l *leavers) any(r *rules.Rule) bool {
	for _, n := range l.nodes {
		if r.Allows(n.labels) {
			return true
		}
	}
	return false
}

// checkQuorums returns an error if a range would lose quorum without the leaving nodes because its
// other replicas are unavailable. A range with no other replicas passes, since its replica is moved
// first.
func (l *leavers) checkQuorums() error {
	seen := make(map[*replicaSet]bool)
	count, example := 0, ids.RangeID(0)
	for _, n := range l.nodes {
		for _, s := range n.sets.Scan {
			if r := l.c.sample(s); !seen[s] && l.stops(r) {
				if count == 0 || r.id() < example {
					example = r.id()
				}
				count, seen[s] = count+s.ranges.Len(), true
			}
		}
	}
	if count == 0 {
		return nil
	}
	why := "other nodes are unresponsive: bring them back first"
	on := l.c.dir.byID[example].haltedNodes()
	on = slices.DeleteFunc(on, func(n ids.NodeID) bool { return l.among[l.c.nodes[n]] })
	if len(on) > 0 {
		why = fmt.Sprintf("other replicas are halted or unresponsive (%v on %s): bring them back first, or wait until they are replaced", example, names(on))
	}
	return fmt.Errorf("%w: %s would lose quorum without %v, because %s", ErrRefused,
		plural(count, "range", example), l, why)
}

// stops reports whether r would lose quorum without the leaving nodes because its other replicas
// are unresponsive or halted.
func (l *leavers) stops(r *rangeState) bool {
	voters, live, mine := 0, 0, 0
	for _, p := range r.desc.GetReplicas() {
		if p.GetRole() == roleLearner {
			continue
		}
		voters++
		switch n := l.c.nodes[ids.NodeID(p.GetNodeId())]; {
		case l.among[n]:
			mine++
		case l.c.phaseOf(r, n) >= phaseLive:
			live++
		}
	}
	return mine > 0 && live < voters-mine && live < voters/2+1
}
