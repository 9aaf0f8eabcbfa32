package etcd

import (
	"testing"
	"time"
)

// A steady stream is batched although each queue is short, and a slow one never is.
func TestOnlyBusyWatchersGetBatches(t *testing.T) {
	t.Parallel()
	const queues, revisions = 1000, 4
	for every, want := range map[time.Duration]int{
		time.Millisecond: queues - 10*maxUnbatched/revisions, batchPeriod / 4: 0,
	} {
		var r revisionRate
		now, batches := time.Now(), 0
		for range queues {
			if now = now.Add(every); r.add(revisions, now) {
				batches++
			}
		}
		if batches != want {
			t.Errorf("with a queue every %v, %d were batched, want %d", every, batches, want)
		}
	}
}
