package pool

import (
	"runtime"
	"sync"
	"testing"
)

func TestTryExecuteNeverQueues(t *testing.T) {
	t.Parallel()
	p := New(2, 1)
	var running sync.WaitGroup
	running.Go(func() { _ = p.Run(t.Context()) })
	t.Cleanup(running.Wait)
	block := func() { <-t.Context().Done() }
	for range 2 {
		for !p.TryExecute(block) { // until a worker has started
			runtime.Gosched()
		}
	}
	if p.TryExecute(block) {
		t.Error("two workers accepted a third job")
	}
}
