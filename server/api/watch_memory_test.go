package api

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestStalledWatchYieldsItsMemoryToOthersAndResumes(t *testing.T) {
	t.Parallel()
	const limit = 1 << 20
	budget := membudget.New(limit)
	var timeouts atomic.Int64
	m := &watchMemory{claim: budget.ConnAt(nil).Claim(membudget.Call)}
	m.timeout = func(int) time.Duration {
		timeouts.Add(1)
		return time.Millisecond
	}
	ended := make(chan error, 1)
	go func() {
		ended <- m.attempt(t.Context(), func(ctx context.Context) error {
			m.reserve(limit)
			<-ctx.Done()
			return ctx.Err()
		})
	}()
	wait.For(t, "the watch to outlast several timeouts", func() bool { return timeouts.Load() > 5 })
	if held := m.claim.Held(); held != limit {
		t.Fatalf("the watch holds %d bytes while nothing waits, want %d", held, limit)
	}
	if err := budget.ConnAt(nil).Claim(membudget.Call).Grow(t.Context(), limit); err != nil {
		t.Fatalf("another call: %v", err)
	}
	if err := <-ended; err != nil {
		t.Errorf("the watch ended with %v, want it to resume", err)
	}
}
