package placement

import (
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/proto/repairpb"
)

// A node with a corrupt store asks to be decommissioned at once, so that it can rejoin as a new
// node. To the cluster that is the permanent failure of one node, which is safe if each of the
// node's ranges has:
//
//   - a leader on another node, which therefore has every committed entry. For a dormant range,
//     the quorum below has them, because it has confirmed the mark;
//   - a quorum of other voters that are responding, and that have just read their data back from
//     disk. Damage is otherwise found only when a block happens to be read, so a second damaged
//     node could look healthy;
//   - no other replica on a node that is known to be damaged.
//
// Repairs run one at a time. A grant excludes all other membership changes until it is stored, and
// from then on the old node's remaining replicas show this and any later driver that a repair is
// running.

// repairedPrefix begins the key of the record that says that a node was decommissioned for
// self-repair. The node ID follows, and the value is the store ID. The record lets a node that has
// missed the reply tell a grant from an administrator's decision to remove it.
//
// The decommission that follows the record may fail, and an administrator may remove the node
// later. So the record counts only for a decommission that was stored within grantWindow of it.
const repairedPrefix = "\x10p/repaired/"

const grantWindow = 10 * time.Second

func repairedKey(n ids.NodeID) []byte {
	return binary.BigEndian.AppendUint64([]byte(repairedPrefix), uint64(n))
}

// StoreStates holds what each node has just answered about the data that it shares with a damaged
// node. It includes the damaged node, as reached at its registered address.
type StoreStates map[ids.NodeID]repairpb.StoreState

// Short names for decisions and store states.
const (
	repairPending    = repairpb.Decision_DECISION_PENDING
	repairUnsafe     = repairpb.Decision_DECISION_UNSAFE
	repairImpossible = repairpb.Decision_DECISION_IMPOSSIBLE
	repairSafe       = repairpb.Decision_DECISION_SAFE
	repairGranted    = repairpb.Decision_DECISION_GRANTED

	storeUnknown   = repairpb.StoreState_STORE_STATE_UNKNOWN
	storeVerifying = repairpb.StoreState_STORE_STATE_VERIFYING
	storeIntact    = repairpb.StoreState_STORE_STATE_INTACT
	storeDamaged   = repairpb.StoreState_STORE_STATE_DAMAGED
)

func decide(d repairpb.Decision, format string, args ...any) *repairpb.ReplaceReply {
	return &repairpb.ReplaceReply{Decision: d, Reason: fmt.Sprintf(format, args...)}
}

// Replace decides whether a damaged node may rejoin as a new node. If so, and if the request has
// Commit, it decommissions the node. It is idempotent. done is called once, possibly before Replace
// returns.
func (d *Driver) Replace(
	now time.Duration, r *repairpb.ReplaceRequest, stores StoreStates,
	done func(*repairpb.ReplaceReply),
) {
	if !d.Active() {
		done(decide(repairPending, "the placement driver is starting"))
		return
	}
	d.cluster.advanceTo(now)
	n := d.cluster.nodes[ids.NodeID(r.GetNode().GetNodeId())]
	if refusal := d.checkRequester(n, r.GetNode(), stores); refusal != nil {
		done(refusal)
		return
	}
	if n.gone() {
		d.confirmGrant(n, done)
		return
	}
	switch reply := d.assessRepair(n, stores); {
	case reply.GetDecision() != repairSafe || !r.GetCommit():
		done(reply)
	case n.phase >= phaseLive:
		done(decide(repairPending, "%v was still reporting a moment ago", n.id))
	default:
		d.grantRepair(n, done)
	}
}

// checkRequester refuses a directory that may not be the node's real one, and a binary that could
// not rejoin.
func (d *Driver) checkRequester(
	n *node, desc *metapb.NodeDescriptor, stores StoreStates,
) *repairpb.ReplaceReply {
	switch {
	case n == nil || n.desc == nil:
		return decide(repairImpossible, "n%d is not registered", desc.GetNodeId())
	case sameStore(n.desc, desc) != nil || desc.GetLife() < n.desc.GetLife():
		return decide(repairImpossible, "this is not the directory that %v last ran on", n.id)
	case stores[n.id] != storeUnknown && desc.GetAddress() != n.desc.GetAddress():
		return decide(repairImpossible, "this directory is a copy: %v is running at %s", n.id, n.desc.GetAddress())
	case newestOf(desc) < d.floor():
		return decide(repairImpossible, "%v", d.tooOld(desc))
	}
	return nil
}

// confirmGrant answers a node that is already decommissioned.
func (d *Driver) confirmGrant(n *node, done func(*repairpb.ReplaceReply)) {
	d.edits.Start(&meta.Edit{
		Key:    repairedKey(n.id),
		Decide: func([]byte, hlc.Timestamp) ([]byte, bool, error) { return nil, false, nil },
		Done: func(_ []byte, version hlc.Timestamp, err error) {
			switch {
			case err != nil:
				done(decide(repairPending, "%v", err))
			case version == 0, n.membershipVersion > version+hlc.New(grantWindow.Milliseconds(), 0):
				done(decide(repairImpossible, "an administrator has decommissioned %v", n.id))
			default:
				done(&repairpb.ReplaceReply{Decision: repairGranted})
			}
		},
	})
}

// grantRepair decommissions a node. The record comes first, so that no crash leaves the node
// decommissioned without it.
func (d *Driver) grantRepair(n *node, done func(*repairpb.ReplaceReply)) {
	finish := func(err error) {
		if err != nil {
			done(decide(repairPending, "%v", err))
			return
		}
		d.log.Warn("decommissioned a damaged node, which will rejoin as a new one", "node", uint64(n.id))
		d.cancelObsolete(n)
		done(&repairpb.ReplaceReply{Decision: repairGranted})
	}
	d.membershipWrites++
	d.edits.Start(&meta.Edit{
		Key:  repairedKey(n.id),
		Once: true, // each attempt writes a new version
		Decide: func([]byte, hlc.Timestamp) ([]byte, bool, error) {
			return meta.EncodeNumber(n.desc.GetStoreId()), true, nil
		},
		Done: func(_ []byte, _ hlc.Timestamp, err error) {
			if d.membershipWrites--; err != nil {
				finish(err)
				return
			}
			d.writeMembership(n.id, memberDecommissioned, true, finish)
		},
	})
}

// assessRepair returns the most lasting reason why n may not be replaced now, or repairSafe.
func (d *Driver) assessRepair(n *node, stores StoreStates) *repairpb.ReplaceReply {
	c := d.cluster
	var worst *repairpb.ReplaceReply
	consider := func(r *repairpb.ReplaceReply) {
		if r.GetDecision() > worst.GetDecision() { // pending < unsafe < impossible
			worst = r
		}
	}
	for _, id := range c.order {
		if other := c.nodes[id]; other.awaitsReplacement() {
			consider(decide(repairUnsafe, "another repair is running: %v is being replaced, and still has %d replicas", id, other.holds.Len()))
		}
	}
	switch {
	case n.membership == memberDecommissioning:
		consider(decide(repairImpossible, "an administrator is decommissioning %v", n.id))
	case n.membership == memberDraining:
		consider(decide(repairUnsafe, "%v is drained, and would return as an active node: undrain it", n.id))
	case c.settings.GetPaused():
		consider(decide(repairUnsafe, "placement is paused, so no replica would be rebuilt: resume it"))
	case d.membershipWrites > 0:
		consider(decide(repairPending, "another membership change is in progress"))
	case !d.planning || c.dir.gaps() > 0:
		consider(decide(repairPending, "%s", c.whyUnknown(d.planning)))
	}
	n.holds.Scan(func(id ids.RangeID) bool {
		consider(c.riskWithout(c.dir.byID[id], n, stores))
		return true
	})
	if worst == nil {
		return &repairpb.ReplaceReply{Decision: repairSafe}
	}
	return worst
}

// riskWithout returns the reason why r is not safe without its replica on n, or nil.
func (c *cluster) riskWithout(r *rangeState, n *node, stores StoreStates) *repairpb.ReplaceReply {
	var others, usable [2]half // the outgoing and the incoming configuration
	var damaged, down, verifying []ids.NodeID
	for _, p := range r.desc.GetReplicas() {
		id := ids.NodeID(p.GetNodeId())
		if p.GetRole() == roleLearner {
			continue
		}
		up := id != n.id && c.nodes[id].phase >= phaseLive && !c.unresponsive(r, p) &&
			slices.Contains([]repairpb.StoreState{storeIntact, storeVerifying}, stores[id])
		switch {
		case id == n.id:
		case stores[id] == storeDamaged:
			damaged = append(damaged, id)
		case !up:
			down = append(down, id)
		case stores[id] == storeVerifying:
			verifying = append(verifying, id)
		}
		before, after := votes(p.GetRole())
		for i, voter := range [...]bool{before, after} {
			others[i].add(voter, id != n.id)
			usable[i].add(voter, up)
		}
	}
	lacksQuorum := func(h half) bool { return h.live <= h.voters/2 }
	switch {
	case slices.ContainsFunc(others[:], lacksQuorum):
		return decide(repairImpossible, "%v has too few replicas to continue without %v", r.id(), n.id)
	case len(damaged) > 0:
		return decide(repairUnsafe, "%v has another damaged replica, on %s", r.id(), names(damaged))
	case slices.ContainsFunc(usable[:], lacksQuorum):
		return decide(repairUnsafe, "%v would have no quorum without %v, because it cannot count on %s", r.id(), n.id, names(down))
	case len(verifying) > 0:
		return decide(repairPending, "the data on %s is being verified", names(verifying))
	case r.dormant && r.doubted&^r.bitOf(n.id) != 0:
		return decide(repairPending, "the dormant replicas of %v have not all reported yet", r.id())
	case c.hasNoLeader(r) || !r.dormant && (r.leader == n.id || stores[r.leader] != storeIntact):
		return decide(repairPending, "%v has no leader on another node yet", r.id())
	}
	return nil
}
