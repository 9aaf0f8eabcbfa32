package membudget

import (
	"bytes"
	"context"
	"io"
	"math"
	"net/http"
	"runtime"
	"runtime/debug"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyALargeMessageOnASmallFullHeapWaitsForACollection(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	for name, c := range map[string]struct {
		message, limit, heap uint64
		want                 bool
	}{
		"a full heap":     {8 * mib, 448 * mib, 380 * mib, true},
		"enough room":     {8 * mib, 448 * mib, 300 * mib, false},
		"a small message": {mib, 448 * mib, 447 * mib, false},
		"a large node":    {32 * mib, 7168 * mib, 7100 * mib, false},
		"no limit":        {32 * mib, math.MaxInt64, 380 * mib, false},
	} {
		if got := needsCollection(c.message, c.limit, c.heap); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

// This test is not parallel, because it changes the runtime's limit.
func TestReceivingALargeRequestOnAFullHeapForcesACollection(t *testing.T) {
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(64 * mib))
	for size, want := range map[int]uint32{mib / 2: 0, 8 * mib: 2} { // on arrival, and at its turn
		r := &http.Request{ContentLength: int64(size), Body: io.NopCloser(bytes.NewReader(zeros[:size]))}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := New(64*mib).ConnAt(nil).Claim(Call).ReadBody(t.Context(), r, size)
		runtime.ReadMemStats(&after)
		if got := after.NumForcedGC - before.NumForcedGC; err != nil || got != want {
			t.Errorf("%d bytes: %d collections, want %d: %v", size, got, want, err)
		}
	}
}

// This test is not parallel, because it changes the runtime's limit.
func TestALargeRequestRunsOnlyOnceTheCopiesOfEarlierOnesAreFreed(t *testing.T) {
	runtime.GC()
	_, heap := readHeap()
	limit := 2*heap + 64*mib
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(int64(limit)))
	for name, c := range map[string]struct {
		eighthsInUse           uint64
		heldFor, timeout, want time.Duration
	}{
		"a brief flush":     {7, roomCheckEvery * 5 / 2, time.Minute, 3 * roomCheckEvery},
		"data that stays":   {7, time.Hour, time.Minute, maxRoomWait},
		"a short deadline":  {7, time.Hour, 8 * roomCheckEvery, 2 * roomCheckEvery},
		"a half-empty heap": {4, time.Hour, time.Minute, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), c.timeout)
			defer cancel()
			copies := make([]byte, limit/8*c.eighthsInUse-heap)
			flush := time.AfterFunc(c.heldFor, func() { copies = nil })
			defer flush.Stop()
			claim, began := New(64*mib).ConnAt(nil).Claim(Call), time.Now()
			claim.Add(int(limit / 8))
			for range 2 { // only the first turn waits
				if err := claim.BeginExecution(ctx); err != nil || time.Since(began) != c.want {
					t.Errorf("%s: waited %v, want %v: %v", name, time.Since(began), c.want, err)
				}
			}
			runtime.KeepAlive(&copies)
		})
	}
}

// This test is not parallel, because it changes the runtime's limit.
func TestStacksCountAgainstTheRoomForALargeMessage(t *testing.T) {
	runtime.GC()
	var before runtime.MemStats
	runtime.ReadMemStats(&before)
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(int64(before.Sys-before.HeapIdle) + 64*mib))
	if makeRoom(2 * mib) {
		t.Error("an empty heap was collected")
	}
	done := make(chan struct{})
	var started, watches sync.WaitGroup
	for range 56 * mib / (64 << 10) {
		started.Add(1)
		watches.Go(func() {
			var frame [48 << 10]byte // in a stack of 64 KiB
			started.Done()
			<-done
			runtime.KeepAlive(&frame)
		})
	}
	if started.Wait(); !makeRoom(2 * mib) {
		t.Error("the copies were expected to fit where the stacks are")
	}
	close(done)
	watches.Wait()
	runtime.GC() // frees the stacks
}
