package ranges

import (
	"slices"
	"sync"
	"testing"
)

// Continuations share the Raft worker's state without locks, even after the worker has left.
func TestContinuationsOfARemovedReplicaRunOneAtATime(t *testing.T) {
	t.Parallel()
	for name, start := range map[string]func(*Replica, func()){
		"during the removal": func(r *Replica, f func()) {
			r.continuations.push(f)
			r.continuations.close()
		},
		"after the removal": func(r *Replica, f func()) {
			r.continuations.close()
			r.onWorker(f)
		},
	} {
		var r Replica
		var finished []int
		start(&r, func() {
			var other sync.WaitGroup
			other.Go(func() { r.onWorker(func() { finished = append(finished, 2) }) })
			other.Wait()
			finished = append(finished, 1)
		})
		r.onWorker(func() { finished = append(finished, 3) })
		if !slices.Equal(finished, []int{1, 2, 3}) {
			t.Errorf("%s, the continuations finished in the order %v", name, finished)
		}
	}
}
