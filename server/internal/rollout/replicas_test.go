package rollout

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// wideCluster has idle ranges on five live nodes. Each has voters on n5 and on two other nodes, of
// which the first leads it. The applied index of a range is its ID.
type wideCluster struct {
	fakeCluster
	ranges uint64

	mu              sync.Mutex
	lagging, failed ids.NodeID // the first lacks an entry of laggingRange
	calls, examined int
}

const laggingRange = 2*batchSize + 2 // on n3, n4 and n5

func newWideCluster() *wideCluster {
	return &wideCluster{fakeCluster: fakeCluster{states: "uuuuu"}, ranges: 5 * batchSize}
}

func leaderOf(id uint64) uint64 { return id%4 + 1 }

func (w *wideCluster) ListRanges(
	context.Context, *adminpb.ListRangesRequest,
) (*adminpb.ListRangesReply, error) {
	reply, start := &adminpb.ListRangesReply{}, []byte{kv.SystemPrefix}
	for id := uint64(1); id <= w.ranges; id++ {
		d := &metapb.RangeDescriptor{RangeId: id, Start: start, End: []byte{kv.EndPrefix}}
		if id < w.ranges {
			d.End = binary.BigEndian.AppendUint64([]byte{kv.UserPrefix}, id)
		}
		for _, n := range []uint64{leaderOf(id), leaderOf(id + 1), 5} {
			voter := &metapb.Replica{NodeId: n, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
			d.Replicas = append(d.Replicas, voter)
		}
		reply.Ranges = append(reply.Ranges, &adminpb.RangeInfo{Descriptor_: d, LeaderNode: leaderOf(id)})
		start = d.End
	}
	reply.Folded = &adminpb.FoldedRanges{End: start}
	return reply, nil
}

func (w *wideCluster) Applied(
	_ context.Context, node ids.NodeID, rangeIDs []uint64,
) (*adminpb.AppliedReply, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.calls, w.examined = w.calls+1, w.examined+len(rangeIDs); node == w.failed {
		return nil, errors.New("connection refused")
	}
	reply := &adminpb.AppliedReply{}
	for _, id := range rangeIDs {
		index := id
		if id == laggingRange && node == w.lagging {
			index--
		}
		reply.Indexes = append(reply.Indexes, index)
		reply.Leads = append(reply.Leads, uint64(node) == leaderOf(id))
	}
	return reply, nil
}

func (w *wideCluster) check(t *testing.T, c *checker, want string) {
	t.Helper()
	w.calls, w.examined = 0, 0
	if got := fmt.Sprint(c.check(t.Context())); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func (w *wideCluster) checker() *checker {
	return &checker{Cluster: w, self: 5, caughtUp: map[uint64]bool{}}
}

func TestACheckMakesOneCallPerNodeAndBatch(t *testing.T) {
	w := newWideCluster()
	w.check(t, w.checker(), "<nil>")
	if w.calls != 5*5 || w.examined != 3*int(w.ranges) {
		t.Errorf("%d calls examined %d replicas of %d ranges", w.calls, w.examined, w.ranges)
	}
}

func TestOneLaggingReplicaAmongManyFailsTheCheckAndOnlyItsRangeIsExaminedAgain(t *testing.T) {
	for _, node := range []ids.NodeID{4, 5} {
		synctest.Test(t, func(t *testing.T) {
			w := newWideCluster()
			c := w.checker()
			w.lagging = node
			w.check(t, c, fmt.Sprintf("the replica of r%d on n%d has not caught up yet", laggingRange, node))
			w.lagging = 0
			if w.check(t, c, "<nil>"); w.examined != 3 {
				t.Errorf("the second check examined %d replicas, want 3", w.examined)
			}
		})
	}
}

func TestALiveNodeThatDoesNotAnswerFailsTheCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWideCluster()
		w.ranges, w.failed = 2, 4
		began := time.Now()
		w.check(t, w.checker(), "cannot examine r2 on n4: connection refused")
		if waited := time.Since(began); waited != maxLag {
			t.Errorf("it waited %v, want %v", waited, maxLag)
		}
	})
}

// slowCluster has peers that answer range by range, and need two checks for a batch.
type slowCluster struct{ *wideCluster }

func (s slowCluster) Applied(
	ctx context.Context, node ids.NodeID, rangeIDs []uint64,
) (*adminpb.AppliedReply, error) {
	reply, err := s.wideCluster.Applied(ctx, node, rangeIDs)
	if node == 5 {
		return reply, err
	}
	for i := range rangeIDs {
		if err := ctxtime.Sleep(ctx, 3*checkTimeout/batchSize); err != nil {
			clear(reply.Indexes[i:])
			clear(reply.Leads[i:])
			return reply, err
		}
	}
	return reply, nil
}

func TestACheckThatTimesOutKeepsTheAnswersOfSlowPeers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWideCluster()
		w.ranges = batchSize
		c := w.checker()
		c.Cluster = slowCluster{w}
		if err := c.check(t.Context()); err == nil {
			t.Fatal("the first check passed without all answers")
		}
		w.check(t, c, "<nil>")
	})
}
