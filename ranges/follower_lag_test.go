package ranges

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func newCrowdedWorld(t *testing.T) *world {
	t.Helper()
	w := withLimits(t, nil)
	w.crowdedGroups = -1 // always
	for _, n := range w.nodes[1:] {
		n.crash()
		n.restart()
	}
	w.tick(100)
	return w
}

func TestFollowerReadsKeepFollowersFreshAfterALeaderChange(t *testing.T) {
	t.Parallel()
	w := newCrowdedWorld(t)
	get := getAsOf("k", w.leader(2).put("k", "v"))
	wantCode(t, w.leader(2).do(get), kv.CodeOK)
	w.tick(10)
	next := w.followers(2)[1]
	wantCode(t, next.do(get), kv.CodeOK)
	w.transfer(2, next.id)
	for range 3 {
		get := getAsOf("k", w.leader(2).put("k", "v"))
		w.tick(10)
		wantCode(t, w.followers(2)[0].do(get), kv.CodeOK)
	}
}

func TestAFollowerReadThatHitsRenewsFreshness(t *testing.T) {
	t.Parallel()
	w := newCrowdedWorld(t)
	get := getAsOf("k", w.leader(2).put("k", "v"))
	w.tick(200)
	follower := w.followers(2)[0]
	wantCode(t, follower.do(get), kv.CodeOK)
	first := time.Duration(follower.table.freshUntil.Load())
	w.tick(30)
	wantCode(t, follower.do(get), kv.CodeOK)
	if second := time.Duration(follower.table.freshUntil.Load()); first == 0 || second <= first {
		t.Errorf("followers were to be fresh until %v, and then until %v", first, second)
	}
}

// The rollout check gives followers half a second to reach their leader's applied index.
func TestAQueryOfAppliedIndexesEndsARest(t *testing.T) {
	t.Parallel()
	w := newCrowdedWorld(t)
	leader, follower := w.leader(2), w.followers(2)[0]
	applied := func(n *node) uint64 { return uint64(n.table.replica(2).state.Load().applied) }
	leader.put("k", "v")
	if w.tick(10); applied(follower) == applied(leader) {
		t.Fatal("the leader does not rest")
	}
	target := leader.table.Applied([]uint64{2}).GetIndexes()[0]
	if w.tick(4); applied(follower) < target {
		t.Errorf("the follower has applied %d of %d", applied(follower), target)
	}
}
