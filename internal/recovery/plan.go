package recovery

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// margin is added to the highest known generation, replica ID and term to get the chosen replica's
// starting values, because an unreachable replica may have advanced further.
const margin = 1000

// ErrUnsaved is returned if a recovery would remove a replica that the administrator has not
// reviewed.
var ErrUnsaved = errors.New("has only now been found to have diverged: repeat the command, so that its newer data is saved")

// Plan lists the steps of a loss-of-quorum recovery.
type Plan struct {
	Recover []uint64 // ranges to restart from the chosen node's replica
	Kept    []uint64 // surviving ranges that have a valid replica on that node
	Above   *adminpb.SettleAbove
	Drop    []*adminpb.SettleRequest // requests that remove other replicas, in order
}

// rangeState groups the replicas of one range.
type rangeState struct {
	id       uint64
	replicas []*adminpb.RangeCopy
	keep     *adminpb.RangeCopy // the chosen node's replica, or nil
	serving  *adminpb.RangeCopy // a replica that serves without recovery, or nil
}

// NewPlan plans the recovery of a range that has lost quorum or diverged, or explains why it is
// unsafe. replicas are those of the range and of all overlapping ranges (see Related).
//
// After a disk rollback, the replicas may belong to two histories, and the request chooses the
// history of one node. Each diverged range continues from that node's replica, or ends if the node
// has none. Afterwards exactly one range must serve each key:
//
//   - The replicas that are not halted must be too few to elect a leader.
//   - The surviving ranges must not overlap, as they would if the chosen replica predates an
//     undisputed split or merge.
//   - The surviving ranges must cover all keys of the other ranges.
func NewPlan(
	r *adminpb.SettleRequest, replicas []*adminpb.RangeCopy,
) (p Plan, err error) {
	for _, c := range replicas {
		if c.GetRange() != nil && slices.Contains(r.GetGoneNodes(), c.GetNodeId()) {
			return p, fmt.Errorf("n%d is not gone: it is responding", c.GetNodeId())
		}
	}
	all := groupByRange(r, replicas)
	if err := checkChoice(r, all, replicas); err != nil {
		return p, err
	}
	p.Above = offsetByNode(aboveAll(replicas), r.GetKeepNode())
	p.Above.RaiseThreshold = !mayReturn(r, replicas)
	var surviving []*adminpb.RangeCopy
	for _, x := range all {
		c := x.serving
		switch {
		case c != nil:
		case x.keep != nil:
			if err := checkNotSuperseded(r, x.keep, replicas); err != nil {
				return p, err
			}
			c, p.Recover = x.keep, append(p.Recover, x.id)
		default:
			if c = x.newestRunning(); c == nil {
				if err := checkNoQuorum(r, x.replicas[0], replicas); err != nil {
					return p, err
				}
				if c = x.unsaved(r); c != nil {
					return p, fmt.Errorf("the replica of r%d on n%d %w", x.id, c.GetNodeId(), ErrUnsaved)
				}
				continue // the range is removed
			}
		}
		if x.keep != nil && (c == x.keep || !diverged(x.keep)) {
			p.Kept = append(p.Kept, x.id)
		}
		if c != x.serving {
			if err := checkNoQuorum(r, c, replicas); err != nil {
				return p, err
			}
		}
		surviving = append(surviving, c)
	}
	for _, c := range surviving {
		if absorbed(c, surviving) {
			// its range was merged away and is about to be removed, so leave it out of the plan
			of := func(id uint64) bool { return id == idOf(c) }
			p.Recover, p.Kept = slices.DeleteFunc(p.Recover, of), slices.DeleteFunc(p.Kept, of)
		}
	}
	if err := checkCoverage(r, surviving, replicas); err != nil {
		return p, err
	}
	if len(p.Recover) == 0 {
		p.Above.Settled = 0 // an earlier recovery has superseded the other replicas
		for _, c := range surviving {
			p.Above.Settled = max(p.Above.Settled, c.GetRange().GetDescriptor_().GetSettled())
		}
	}
	return p, p.planDrops(r, replicas, surviving)
}

// mayReturn reports whether a replica is on an unreachable node that is not gone. Its newer data
// is saved when it returns. That needs the survivor's tombstones, to tell a key that the survivor
// deleted from one that it never had, so the recovery must not raise the GC threshold.
func mayReturn(r *adminpb.SettleRequest, replicas []*adminpb.RangeCopy) bool {
	return slices.ContainsFunc(replicas, func(down *adminpb.RangeCopy) bool {
		node := down.GetNodeId()
		return down.GetError() != "" && !slices.Contains(r.GetGoneNodes(), node) &&
			slices.ContainsFunc(replicas, func(c *adminpb.RangeCopy) bool {
				return c.GetRange().GetDescriptor_().ReplicaOn(node) != nil
			})
	})
}

// Blocking returns divergence notices for the unavailable ranges that have no replica on the chosen
// node but overlap a diverged replica there. This happens when a range was split in only one of two
// diverged histories: the new ranges then wait for replicas that belong to the other history. No
// node can tell whether such ranges have diverged or are simply newer, so they count as diverged
// only once the administrator chooses the other history.
func Blocking(r *adminpb.SettleRequest, replicas []*adminpb.RangeCopy) (list []*metapb.Contest) {
	for _, p := range groupByRange(r, replicas) {
		if p.keep != nil || slices.ContainsFunc(p.replicas, func(c *adminpb.RangeCopy) bool {
			return diverged(c) || c.GetServes()
		}) {
			continue
		}
		for _, c := range p.replicas {
			i := slices.IndexFunc(replicas, func(o *adminpb.RangeCopy) bool {
				return o.GetNodeId() == r.GetKeepNode() && diverged(o) && !o.GetSuperseded() &&
					overlap(c, o)
			})
			if i < 0 {
				continue
			}
			list = append(list, &metapb.Contest{
				RangeId: p.id, Settled: recoveries(c),
				Rival: replicas[i].GetRange().GetDescriptor_(),
				Knows: &metapb.Account{NodeId: c.GetNodeId()},
				Lacks: &metapb.Account{NodeId: r.GetKeepNode()},
			})
		}
	}
	return list
}

// Abandoned returns divergence notices for the replicas that were not chosen and are stalled only
// by the loss of quorum. The recovery discards them like diverged replicas, so the administrator
// must first inspect them and save any newer data.
func Abandoned(
	p Plan, r *adminpb.SettleRequest, replicas []*adminpb.RangeCopy,
) (list []*metapb.Contest) {
	for _, c := range replicas {
		if c.GetRange() == nil || diverged(c) || c.GetNodeId() == r.GetKeepNode() ||
			!slices.Contains(p.Recover, idOf(c)) {
			continue
		}
		list = append(list, &metapb.Contest{
			RangeId: idOf(c), Settled: recoveries(c),
			Knows: &metapb.Account{NodeId: c.GetNodeId()},
			Lacks: &metapb.Account{NodeId: r.GetKeepNode()},
		})
	}
	return list
}

// Unnotified returns the divergence notices that the chosen node has not received yet. Without
// them, it would refuse to recover a replica that follows a leader.
func Unnotified(
	p Plan, r *adminpb.SettleRequest, replicas []*adminpb.RangeCopy,
) (list []*metapb.Contest) {
	for _, c := range replicas {
		if c.GetNodeId() != r.GetKeepNode() || diverged(c) || !slices.Contains(p.Recover, idOf(c)) {
			continue
		}
		i := slices.IndexFunc(replicas, func(o *adminpb.RangeCopy) bool {
			return diverged(o) && idOf(o) == idOf(c)
		})
		if i >= 0 {
			list = append(list, &metapb.Contest{
				RangeId: idOf(c), Settled: recoveries(c),
				Knows: &metapb.Account{NodeId: r.GetKeepNode()},
				Lacks: &metapb.Account{NodeId: replicas[i].GetNodeId()},
			})
		}
	}
	return list
}

// groupByRange groups replicas by range, sorted by range ID.
func groupByRange(r *adminpb.SettleRequest, replicas []*adminpb.RangeCopy) (all []*rangeState) {
	for _, c := range replicas {
		if c.GetRange() == nil {
			continue
		}
		i := slices.IndexFunc(all, func(p *rangeState) bool { return p.id == idOf(c) })
		if i < 0 {
			i, all = len(all), append(all, &rangeState{id: idOf(c)})
		}
		p := all[i]
		p.replicas = append(p.replicas, c)
		if c.GetNodeId() == r.GetKeepNode() {
			p.keep = c
		}
	}
	slices.SortFunc(all, func(a, b *rangeState) int { return cmp.Compare(a.id, b.id) })
	for _, p := range all {
		c := p.newestRunning()
		if c.GetRange().GetLeaderNode() != 0 && !slices.ContainsFunc(p.replicas,
			func(o *adminpb.RangeCopy) bool {
				return diverged(o) && o.GetContest().GetSettled() >= recoveries(c)
			}) {
			p.serving = c
		}
	}
	return all
}

// newestRunning returns the newest replica that has not diverged, or nil.
func (p *rangeState) newestRunning() (newest *adminpb.RangeCopy) {
	for _, c := range p.replicas {
		if !diverged(c) && (newest == nil || generationOf(c) > generationOf(newest)) {
			newest = c
		}
	}
	return newest
}

// unsaved returns a replica that the request does not list for removal, or nil.
func (p *rangeState) unsaved(r *adminpb.SettleRequest) *adminpb.RangeCopy {
	for _, c := range p.replicas {
		if !slices.ContainsFunc(r.GetDrop(), func(d *adminpb.CopyName) bool {
			return d.GetRangeId() == p.id && d.GetNodeId() == c.GetNodeId()
		}) {
			return c
		}
	}
	return nil
}

func diverged(c *adminpb.RangeCopy) bool { return c.GetContest() != nil }

func idOf(c *adminpb.RangeCopy) uint64 { return c.GetRange().GetDescriptor_().GetRangeId() }

func recoveries(c *adminpb.RangeCopy) uint64 { return c.GetRange().GetDescriptor_().GetSettled() }

func generationOf(c *adminpb.RangeCopy) uint64 {
	return c.GetRange().GetDescriptor_().GetGeneration()
}

// checkChoice rejects a request if there is nothing to recover, or the chosen node is unsuitable.
func checkChoice(r *adminpb.SettleRequest, all []*rangeState, replicas []*adminpb.RangeCopy) error {
	id, keep := r.GetRangeId(), r.GetKeepNode()
	if len(all) == 0 && !slices.ContainsFunc(replicas, func(c *adminpb.RangeCopy) bool {
		return c.GetNodeId() == keep && c.GetError() != ""
	}) {
		return fmt.Errorf("no reachable node has a replica of r%d: if it was recovered, other ranges hold its keys now", id)
	}
	if !slices.ContainsFunc(all, func(p *rangeState) bool { return p.keep != nil }) {
		for _, p := range all {
			if led := p.serving.GetRange().GetLeaderNode(); p.id == id && led != 0 {
				return fmt.Errorf("n%d has no replica of r%d, which is serving on other nodes: to remove the replicas that were not chosen, run: flotilla ranges recover r%[2]d --keep n%[3]d", keep, id, led)
			}
		}
		why := "has no replica of it"
		for _, c := range replicas {
			if c.GetNodeId() == keep && c.GetError() != "" {
				why = "does not answer: " + c.GetError()
			}
		}
		return fmt.Errorf("cannot recover r%d from n%d, which %s; replicas are on %s", id, keep, why,
			nodeNames(replicas, func(c *adminpb.RangeCopy) bool { return idOf(c) == id }))
	}
	for _, p := range all {
		switch led := p.serving.GetRange().GetLeaderNode(); {
		case p.id != id || led == 0:
		case !slices.ContainsFunc(replicas, diverged):
			return fmt.Errorf("r%d has not diverged: n%d leads it, so there is nothing to recover", id, led)
		case p.keep != nil && diverged(p.keep):
			return fmt.Errorf("r%d was already recovered from a replica other than the one on n%d: n%d leads it, so use --keep n%[3]d", id, keep, led)
		}
	}
	return nil
}

// planDrops adds the replicas to remove to the plan. Each must have diverged, and must not be the
// replica that a range is recovered from.
func (p *Plan) planDrops(
	r *adminpb.SettleRequest, replicas, surviving []*adminpb.RangeCopy,
) error {
	removable := func(c *adminpb.RangeCopy) bool {
		return diverged(c) && !slices.Contains(surviving, c)
	}
	for _, d := range r.GetDrop() {
		i := slices.IndexFunc(replicas, func(c *adminpb.RangeCopy) bool {
			return c.GetNodeId() == d.GetNodeId() && idOf(c) == d.GetRangeId()
		})
		if i < 0 || !removable(replicas[i]) {
			return fmt.Errorf("n%d has no replica of r%d that can be removed: diverged replicas are on %s",
				d.GetNodeId(), d.GetRangeId(), nodeNames(replicas, func(c *adminpb.RangeCopy) bool {
					return idOf(c) == d.GetRangeId() && removable(c)
				}))
		}
		drop := &adminpb.SettleRequest{
			RangeId: d.GetRangeId(), Drop: []*adminpb.CopyName{d}, Above: p.Above,
			Ends: !slices.ContainsFunc(surviving, func(c *adminpb.RangeCopy) bool {
				return idOf(c) == d.GetRangeId()
			}),
		}
		known := replicas[i].GetContest().GetSettled()
		if drop.GetEnds() && known >= p.Above.GetSettled() {
			// The range was merged into one that never needed recovery.
			drop.Above = &adminpb.SettleAbove{Settled: known + 1}
		}
		p.Drop = append(p.Drop, drop)
	}
	return nil
}

// aboveAll returns a generation, replica ID, term and recovery count that exceed those of every
// replica.
func aboveAll(replicas []*adminpb.RangeCopy) *adminpb.SettleAbove {
	a := &adminpb.SettleAbove{Mode: newestMode(replicas)}
	for _, c := range replicas {
		d := c.GetRange().GetDescriptor_()
		a.Generation = max(a.Generation, d.GetGeneration())
		a.ReplicaId = max(a.ReplicaId, d.GetNextReplicaId())
		a.Term = max(a.Term, c.GetReplica().GetTerm(), c.GetContest().GetKnows().GetTerm(),
			c.GetContest().GetLacks().GetTerm())
		a.Settled = max(a.Settled, d.GetSettled(), c.GetContest().GetSettled())
	}
	a.Generation += margin
	a.ReplicaId += margin
	a.Term += margin
	a.Settled++
	return a
}

// offsetByNode returns the starting values for a replica on the given node. A later recovery might
// choose a replica on a node that is unreachable now, and compute the same generation, replica ID
// and term. The two recovered ranges would then mistake each other's replicas and terms for their
// own, and the conflict would go unnoticed. The offset keeps the values distinct.
func offsetByNode(a *adminpb.SettleAbove, node uint64) *adminpb.SettleAbove {
	apart := margin * node
	return &adminpb.SettleAbove{
		Generation: a.GetGeneration() + apart, ReplicaId: a.GetReplicaId() + apart,
		Term: a.GetTerm() + apart, Settled: a.GetSettled(), Mode: a.GetMode(),
	}
}

// checkNoQuorum returns an error if a range that is being recovered or removed could still form a
// quorum without the chosen node. It checks the voters of both the given and the newest replica,
// because the configuration may have changed.
func checkNoQuorum(
	r *adminpb.SettleRequest, of *adminpb.RangeCopy, replicas []*adminpb.RangeCopy,
) error {
	newest := of
	for _, c := range replicas {
		if c.GetRange() != nil && idOf(c) == idOf(of) && generationOf(c) > generationOf(newest) {
			newest = c
		}
	}
	if err := checkHalted(r, newest, replicas); err != nil || newest == of {
		return err
	}
	return checkHalted(r, of, replicas)
}

// checkHalted returns an error if a majority of the voters in a replica's descriptor may still be
// running.
func checkHalted(
	r *adminpb.SettleRequest, of *adminpb.RangeCopy, replicas []*adminpb.RangeCopy,
) error {
	var voters int
	var free []string
	for _, v := range of.GetRange().GetDescriptor_().GetReplicas() {
		if !isVoter(v) {
			continue
		}
		voters++
		stopped := slices.Contains(r.GetGoneNodes(), v.GetNodeId())
		for _, c := range replicas {
			if c.GetNodeId() == v.GetNodeId() && c.GetError() == "" {
				// a reachable node counts as stopped, unless the check below finds a running
				// replica
				stopped = true
			}
		}
		if slices.ContainsFunc(replicas, func(c *adminpb.RangeCopy) bool {
			return c.GetNodeId() == v.GetNodeId() && idOf(c) == idOf(of) && !diverged(c)
		}) {
			stopped = false
		}
		if !stopped && v.GetNodeId() != r.GetKeepNode() {
			free = append(free, fmt.Sprintf("n%d", v.GetNodeId()))
		}
	}
	if len(free) > voters/2 {
		return fmt.Errorf("cannot recover r%d yet: %s have not confirmed that their replicas are halted, and could still form a quorum; start them and try again, or use --gone to declare that they will never restart with their data", idOf(of), strings.Join(free, " and "))
	}
	return nil
}

// checkNotSuperseded rejects a replica that was not chosen in an earlier recovery, if the replica
// that was chosen may be on an unreachable node. That replica can serve without any others, so the
// result would be a split brain.
func checkNotSuperseded(
	r *adminpb.SettleRequest, keep *adminpb.RangeCopy, replicas []*adminpb.RangeCopy,
) error {
	away := nodeNames(replicas, func(c *adminpb.RangeCopy) bool {
		return c.GetError() != "" && !slices.Contains(r.GetGoneNodes(), c.GetNodeId())
	})
	if !keep.GetSuperseded() && !wasReplaced(keep, replicas) || away == noNode {
		return nil
	}
	return fmt.Errorf("cannot recover r%d from n%d: it was recovered from another replica, and %s may have it; start the unreachable nodes and try again, or use --gone to declare that they will never restart with their data", idOf(keep), keep.GetNodeId(), away)
}

// wasReplaced reports whether the replica keep became obsolete while its node was down: the range
// was recovered, or one of the voters in keep's descriptor was removed.
func wasReplaced(keep *adminpb.RangeCopy, replicas []*adminpb.RangeCopy) bool {
	for _, c := range replicas {
		if c.GetRange() != nil && idOf(c) == idOf(keep) && recoveries(c) > recoveries(keep) {
			return true
		}
	}
	return slices.ContainsFunc(keep.GetRange().GetDescriptor_().GetReplicas(),
		func(v *metapb.Replica) bool {
			on := func(c *adminpb.RangeCopy) bool { return c.GetNodeId() == v.GetNodeId() }
			return isVoter(v) && slices.ContainsFunc(replicas, on) &&
				!slices.ContainsFunc(replicas, func(c *adminpb.RangeCopy) bool {
					return on(c) && (c.GetRange() != nil || c.GetError() != "")
				})
		})
}

func isVoter(r *metapb.Replica) bool {
	return r.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_VOTER ||
		r.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_VOTER_INCOMING
}

// absorbed reports whether c's range was merged into a surviving range, and c is awaiting removal.
func absorbed(c *adminpb.RangeCopy, surviving []*adminpb.RangeCopy) bool {
	return frozen(c) && slices.ContainsFunc(surviving, func(o *adminpb.RangeCopy) bool {
		return overlap(c, o) && generationOf(c) < generationOf(o)
	})
}

// frozen reports whether c has stopped serving so that its left neighbor can absorb it.
func frozen(c *adminpb.RangeCopy) bool {
	return c.GetRange().GetDescriptor_().GetMerge().GetPhase() ==
		metapb.MergePhase_MERGE_PHASE_FROZEN
}

// checkCoverage returns an error if a key would belong to two ranges, or to none.
func checkCoverage(r *adminpb.SettleRequest, surviving, replicas []*adminpb.RangeCopy) error {
	surviving = slices.Clone(surviving)
	slices.SortFunc(surviving, func(a, b *adminpb.RangeCopy) int {
		return bytes.Compare(startOf(a), startOf(b))
	})
	all := slices.Clone(surviving)
	surviving = slices.DeleteFunc(surviving, func(c *adminpb.RangeCopy) bool {
		return absorbed(c, all)
	})
	start, end := Span(replicas)
	for i, c := range surviving {
		if i > 0 && overlap(surviving[i-1], c) {
			a, b := surviving[i-1], c
			if a.GetNodeId() != r.GetKeepNode() {
				a, b = b, a
			}
			return fmt.Errorf("the replica of r%d on n%d holds keys that belong to r%d on other nodes, so two ranges would serve the same keys: if a disk was just rolled back, try again in a few seconds; otherwise choose another node, and this replica's newer data will be saved first", idOf(a),
				a.GetNodeId(), idOf(b))
		}
		if !bytes.Equal(start, startOf(c)) {
			break
		}
		start = endOf(c)
	}
	if !bytes.Equal(start, end) {
		return fmt.Errorf("with the replicas on n%d, some keys would belong to no range: choose another node, and these replicas' newer data will be saved first", r.GetKeepNode())
	}
	return nil
}

// noNode is the result of nodeNames for an empty list.
const noNode = "no reachable node"

func nodeNames(replicas []*adminpb.RangeCopy, which func(*adminpb.RangeCopy) bool) string {
	var names []string
	for _, c := range replicas {
		if which(c) {
			names = append(names, fmt.Sprintf("n%d", c.GetNodeId()))
		}
	}
	if len(names) == 0 {
		return noNode
	}
	return strings.Join(names, ", ")
}

func newestMode(replicas []*adminpb.RangeCopy) (newest *metapb.RangeMode) {
	for _, c := range replicas {
		if c.GetMode().GetEpoch() > newest.GetEpoch() {
			newest = c.GetMode()
		}
	}
	return newest
}
