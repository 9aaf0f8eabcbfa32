// Package rollout decides when a node's start is complete, so that a rolling restart may stop the
// next node. That is the case once:
//
//   - every live node reaches this one at its address, which stale DNS can delay;
//   - every range has a leader, and would keep its quorum without any one node;
//   - the same holds for this node's ranges if only the replicas that have caught up are counted,
//     and this node's replicas are among them.
//
// A range that is not meant to survive a failure, because of its rule or the size of the cluster,
// only needs all its voters.
//
// Kubernetes has one readiness bit for traffic, updates and evictions, and counts failed pods
// itself. It gets a weaker check (Gate.SelfErr), which waits only for this node's own reachability
// and data, and never for a failed node or a lost range.
//
// Nothing in the cluster waits for the result, and no node's result depends on another's, so a cold
// start cannot deadlock. A passed check is final: otherwise the failure of one node would make all
// the others unready.
package rollout

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

const (
	// The pause between checks is 1/pauseDivisor of the time waited so far, within these limits.
	minPause     = 100 * time.Millisecond
	maxPause     = 5 * time.Second
	pauseDivisor = 20
	// checkTimeout limits one check. The next one skips the ranges that have caught up.
	checkTimeout = time.Minute
	// maxProbes limits the peers that are probed at a time, on short links.
	maxProbes = 16
)

// Cluster is the part of the node's Admin service that the check uses.
type Cluster interface {
	Status(context.Context, *adminpb.StatusRequest) (*adminpb.StatusReply, error)
	ListRanges(context.Context, *adminpb.ListRangesRequest) (*adminpb.ListRangesReply, error)
	// Applied returns the applied indexes of a node's replicas of some ranges. With an error it may
	// return a partial reply, in which the index is 0 for each range without an answer.
	Applied(ctx context.Context, node ids.NodeID, rangeIDs []uint64) (*adminpb.AppliedReply, error)
	// ProbeFrom returns an error unless a peer reaches this node.
	ProbeFrom(ctx context.Context, peer ids.NodeID) error
	// RoundTrip returns the longest round trip to another node.
	RoundTrip() time.Duration
}

// Gate holds the result of the check. The zero value has not passed.
type Gate struct{ result, selfResult atomic.Pointer[error] }

// Err returns what a rolling restart must wait for, or nil. It is safe for concurrent use.
func (g *Gate) Err() error { return load(&g.result) }

// SelfErr is like Err, but covers only this node's own reachability and data.
func (g *Gate) SelfErr() error {
	if g.Err() == nil {
		return nil
	}
	return load(&g.selfResult)
}

func load(p *atomic.Pointer[error]) error {
	if result := p.Load(); result != nil {
		return *result
	}
	return errors.New("this node has not checked the cluster yet")
}

// Run repeats the check until it passes or ctx ends.
func (g *Gate) Run(ctx context.Context, self ids.NodeID, cluster Cluster) {
	c := &checker{Cluster: cluster, self: uint64(self), caughtUp: map[uint64]bool{}}
	own := &checker{Cluster: cluster, self: c.self, caughtUp: map[uint64]bool{}, selfOnly: true}
	for began := time.Now(); ctx.Err() == nil; {
		err := c.check(ctx)
		if g.result.Store(&err); err == nil {
			return
		}
		if g.SelfErr() != nil {
			g.selfResult.Store(new(own.check(ctx)))
		}
		ctxtime.Sleep(ctx, min(max(time.Since(began)/pauseDivisor, minPause), maxPause))
	}
}

type checker struct {
	Cluster
	self     uint64
	selfOnly bool            // see Gate.SelfErr
	caughtUp map[uint64]bool // the IDs of the ranges that have passed checkReplicas
}

// nodeSet is a set of node IDs.
type nodeSet = map[uint64]bool

func (c *checker) check(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	status, err := c.Status(ctx, &adminpb.StatusRequest{})
	if err != nil || status.GetRanges() == 0 || status.GetCollecting() {
		return errors.New("the placement driver has not reported the state of the ranges yet")
	}
	live := nodeSet{}
	var peers []uint64
	for _, n := range status.GetNodes() {
		id := n.GetNode().GetNodeId()
		if live[id] = n.GetLive() && !n.GetDiskStalled(); live[id] && id != c.self {
			peers = append(peers, id)
		}
		if live[id] && c.awaitsMarks(status, n) {
			return fmt.Errorf("%d dormant replicas on n%d are not known to be up to date yet", n.GetUnconfirmed(), id)
		}
	}
	if err := c.checkPeers(ctx, peers); err != nil {
		return err
	}
	if !live[c.self] {
		return errors.New("the cluster does not count this node as live yet")
	}
	v := view{status, live}
	own, err := c.checkRanges(ctx, v)
	if err != nil {
		return err
	}
	return c.checkReplicas(ctx, v, own)
}

// awaitsMarks reports whether the check must wait for a live node's unconfirmed dormant replicas.
// The driver wakes their ranges, unless those cannot elect a leader.
func (c *checker) awaitsMarks(status *adminpb.StatusReply, n *adminpb.NodeStatus) bool {
	own, unconfirmed := n.GetNode().GetNodeId() == c.self, uint64(n.GetUnconfirmed())
	if c.selfOnly {
		return own && unconfirmed > status.GetLeaderless()
	}
	return unconfirmed > 0 && (own || status.GetTolerates() == 0)
}

// checkPeers checks that the peers reach this node, and stops at the first error.
func (c *checker) checkPeers(ctx context.Context, peers []uint64) error {
	g, running := errgroup.WithContext(ctx)
	g.SetLimit(roundtrip.Widen(maxProbes, c.RoundTrip()))
	for _, id := range peers {
		if running.Err() == nil {
			g.Go(func() error { return c.checkReachedBy(running, id) })
		}
	}
	if err := g.Wait(); err != nil {
		return err
	}
	return ctx.Err() // some may have been skipped
}

func (c *checker) checkReachedBy(ctx context.Context, peer uint64) error {
	if err := c.ProbeFrom(ctx, ids.NodeID(peer)); err != nil {
		return fmt.Errorf("n%d does not reach this node yet; check DNS and --advertise if this lasts (%s)", peer, noderpc.ErrorText(err))
	}
	return nil
}

// checkRanges checks every range, and returns those with a voter on this node that have not caught
// up yet.
func (c *checker) checkRanges(ctx context.Context, v view) (own []ownRange, err error) {
	sets := voterSets{}
	errGap := errors.New("some ranges have no leader yet")
	skipGaps := c.selfOnly && v.degraded() // a new driver does not know the lost ranges
	for next := []byte{kv.SystemPrefix}; !bytes.Equal(next, []byte{kv.EndPrefix}); {
		page, err := c.ListRanges(ctx, &adminpb.ListRangesRequest{Start: next, FoldDormant: true})
		if err != nil {
			return nil, fmt.Errorf("cannot list the ranges: %s", noderpc.ErrorText(err))
		}
		if len(page.GetRanges()) == 0 {
			if skipGaps {
				break
			}
			return nil, errGap
		}
		if next = page.GetFolded().GetEnd(); page.GetFolded().GetGap() && !skipGaps {
			return nil, errGap
		}
		for _, r := range page.GetRanges() {
			d := r.GetDescriptor_()
			switch {
			case !c.selfOnly:
				err = checkSpare(v, r)
			case v.lost(d):
				// A passed check is final, so a pause must not excuse a replica that is missing.
				if err := c.checkPlaced(v, d); err != nil && v.mayReturn(d) {
					return nil, err
				}
				continue
			default:
				err = c.checkPlaced(v, d)
			}
			if err != nil {
				return nil, err
			}
			id, set := d.GetRangeId(), sets.of(d)
			if slices.Contains(set.nodes, c.self) && !c.caughtUp[id] && !r.GetDormant() {
				own = append(own, ownRange{id: id, voters: set})
			}
		}
	}
	return own, nil
}

// checkSpare checks that a range can spare a node.
func checkSpare(v view, r *adminpb.RangeInfo) error {
	d := r.GetDescriptor_()
	switch missing := neededVoter(voters(d), v.live); {
	case missing != 0:
		return fmt.Errorf("r%d cannot spare a node until n%d is back or its replica is replaced", d.GetRangeId(), missing)
	case !v.live[r.GetLeaderNode()]:
		return fmt.Errorf("r%d has no leader yet", d.GetRangeId())
	case v.GetUnderReplicated() > 0 && len(voters(d)[0]) < minRedundant:
		return fmt.Errorf("r%d cannot spare a node, and the cluster is under-replicated", d.GetRangeId())
	}
	return nil
}

// minRedundant is the smallest number of voters that survives a failure.
const minRedundant = 3

// neededVoter returns 0 if the usable voters of a range include all of them, or more than a quorum.
// Otherwise it returns the node of a voter that is not usable.
func neededVoter(halves [2][]uint64, usable nodeSet) uint64 {
	for _, nodes := range halves {
		var missing, count uint64
		for _, n := range slices.Backward(nodes) {
			if usable[n] {
				count++
			} else {
				missing = n
			}
		}
		if missing != 0 && count <= uint64(len(nodes)/2+1) {
			return missing
		}
	}
	return 0
}

// voters returns the nodes of a range's outgoing and incoming voters. They differ only in a joint
// configuration, which needs a quorum of each.
func voters(d *metapb.RangeDescriptor) (halves [2][]uint64) {
	for _, r := range d.GetReplicas() {
		role := r.GetRole()
		incoming := role == metapb.ReplicaRole_REPLICA_ROLE_VOTER_INCOMING
		if !incoming && role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			halves[0] = append(halves[0], r.GetNodeId())
		}
		if incoming || role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			halves[1] = append(halves[1], r.GetNodeId())
		}
	}
	return halves
}
