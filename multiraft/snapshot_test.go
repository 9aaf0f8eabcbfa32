package multiraft

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// There is one snapshot slot, and three groups whose snapshots are repeatedly refused. A fourth
// group must still get its turn.
func TestGroupsWhoseSnapshotsFailDoNotKeepOthersOut(t *testing.T) {
	t.Parallel()
	now := time.Duration(0)
	c := &Config{SnapshotsOut: 1, TickInterval: 100 * time.Millisecond}
	var turns snapshotQueue
	sent := make(map[ids.RangeID]int)
	sending := ids.RangeID(0)
	for range 40 { // group 4 always requests last
		now += 200 * time.Millisecond
		for r := ids.RangeID(1); r <= 4; r++ {
			if sending == r {
				turns.release(2) // refused
				sending = 0
			}
			if turns.acquire(r, 6, 2, c, now) {
				sending = r
				sent[r]++
			}
		}
	}
	if sent[4] < 5 || sent[1] < 5 {
		t.Fatalf("snapshots sent by group: %v", sent)
	}
}

// A request that is not repeated is dropped from the queue, since its group or follower is gone.
func TestAbandonedSnapshotRequestLeavesTheQueue(t *testing.T) {
	t.Parallel()
	now := time.Duration(0)
	c := &Config{SnapshotsOut: 1, TickInterval: 100 * time.Millisecond}
	var turns snapshotQueue
	if !turns.acquire(1, 6, 2, c, now) || turns.acquire(2, 6, 2, c, now) || turns.acquire(3, 6, 2, c, now) {
		t.Fatal("more than one group is sending")
	}
	turns.release(2)
	if turns.acquire(3, 6, 2, c, now) {
		t.Fatal("group 3 overtakes group 2")
	}
	now += 2 * time.Second
	if !turns.acquire(3, 6, 2, c, now) || turns.sending() != 1 || len(turns.waiting) != 0 {
		t.Fatalf("group 2 left, and others still wait for its turn: %+v", turns.waiting)
	}
}

func TestASlowReceiverDoesNotHoldUpOthers(t *testing.T) {
	t.Parallel()
	c := &Config{SnapshotsOut: 2, TickInterval: 100 * time.Millisecond}
	var q snapshotQueue
	for r := range ids.RangeID(30) {
		q.acquire(r, 2, 2, c, 0)
	}
	q.acquire(99, 3, 3, c, 0)
	if q.release(2); q.acquire(2, 2, 2, c, 0) || !q.acquire(99, 3, 3, c, 0) {
		t.Error("the free slot did not go to the node that had none")
	}
}
