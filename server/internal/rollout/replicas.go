package rollout

import (
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

const (
	// batchSize is how many ranges share one call to each of their nodes.
	batchSize = 4096
	// maxBatches limits the batches that are examined at a time.
	maxBatches = 4
	// maxLag is how far a replica that has caught up may be behind a busy leader.
	maxLag = 500 * time.Millisecond
)

// voterSet holds the voters of a range. Ranges with equal replicas share one.
type voterSet struct {
	halves [2][]uint64 // see voters
	nodes  []uint64    // of both halves
}

type voterSets map[string]*voterSet

func (s voterSets) of(d *metapb.RangeDescriptor) *voterSet {
	key := make([]byte, 0, 64)
	for _, r := range d.GetReplicas() {
		key = append(binary.AppendUvarint(key, r.GetNodeId()), byte(r.GetRole()))
	}
	set := s[string(key)]
	if set == nil {
		set = &voterSet{halves: voters(d)}
		set.nodes = slices.Compact(slices.Sorted(slices.Values(slices.Concat(set.halves[:]...))))
		s[string(key)] = set
	}
	return set
}

// ownRange is a range with a voter on this node.
type ownRange struct {
	id     uint64
	voters *voterSet
	// target is the leader's applied index when it was first seen, or 0. The followers of a busy
	// range always trail its leader, so they get time to reach that.
	target uint64
	passed bool
}

// checkReplicas checks that this node's replicas of the ranges have caught up, and enough others.
// It stops at the first error.
func (c *checker) checkReplicas(ctx context.Context, v view, own []ownRange) error {
	g, running := errgroup.WithContext(ctx)
	g.SetLimit(maxBatches)
	for batch := range slices.Chunk(own, batchSize) {
		if running.Err() == nil {
			g.Go(func() error { return c.checkBatch(running, v, batch) })
		}
	}
	err := g.Wait()
	for _, r := range own {
		if r.passed {
			c.caughtUp[r.id] = true
		}
	}
	if err != nil {
		return err
	}
	return ctx.Err() // some may have been skipped
}

func (c *checker) checkBatch(ctx context.Context, v view, batch []ownRange) error {
	current := nodeSet{}
	for waited := time.Duration(0); ; waited += minPause {
		var lagging error
		answers := c.askVoters(ctx, v, batch)
		for i := range batch {
			r := &batch[i]
			if r.passed {
				continue
			}
			behind := c.examine(r, answers, current)
			if r.passed = behind == 0; !r.passed && lagging == nil {
				lagging = answers[behind].lagError(r.id, behind)
			}
		}
		if lagging == nil || waited >= maxLag || ctxtime.Sleep(ctx, minPause) != nil {
			return lagging
		}
	}
}

// examine returns the node of a replica that must catch up, or 0. It consumes the range's part of
// the answers, and overwrites current.
func (c *checker) examine(r *ownRange, answers map[uint64]*answer, current nodeSet) uint64 {
	if r.target == 0 {
		for _, n := range r.voters.nodes {
			if index, leads := answers[n].peek(); leads {
				r.target = max(r.target, index) // a deposed leader may not know that yet
			}
		}
	}
	for _, n := range r.voters.nodes {
		index, _ := answers[n].peek()
		current[n] = r.target > 0 && index >= r.target
		answers[n].next++
	}
	switch {
	case !current[c.self]:
		return c.self
	case c.selfOnly:
		return 0
	}
	return neededVoter(r.voters.halves, current)
}

// answer is what a node has said about its replicas of a batch's ranges, in the order of the batch.
type answer struct {
	rangeIDs []uint64
	reply    *adminpb.AppliedReply // nil if the node is down; nil or partial after an error
	err      error
	next     int
}

func (a *answer) peek() (index uint64, leads bool) {
	if a.reply == nil {
		return 0, false
	}
	return a.reply.GetIndexes()[a.next], a.reply.GetLeads()[a.next]
}

func (a *answer) lagError(rangeID, node uint64) error {
	if a.err != nil {
		return fmt.Errorf("cannot examine r%d on n%d: %s", rangeID, node, noderpc.ErrorText(a.err))
	}
	return fmt.Errorf("the replica of r%d on n%d has not caught up yet", rangeID, node)
}

// askVoters makes one call to each live node with a voter of a range that has not passed.
func (c *checker) askVoters(ctx context.Context, v view, batch []ownRange) map[uint64]*answer {
	answers := map[uint64]*answer{}
	for _, r := range batch {
		if r.passed {
			continue
		}
		for _, n := range r.voters.nodes {
			if answers[n] == nil {
				answers[n] = &answer{}
			}
			answers[n].rangeIDs = append(answers[n].rangeIDs, r.id)
		}
	}
	var calls sync.WaitGroup
	for n, a := range answers {
		if !v.live[n] {
			continue
		}
		calls.Go(func() { a.reply, a.err = c.Applied(ctx, ids.NodeID(n), a.rangeIDs) })
	}
	calls.Wait()
	return answers
}
