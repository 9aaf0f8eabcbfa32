package kvcmd

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// A slow write does not time out while other writes are acknowledged. Only a complete stall cancels
// the import.
func TestImportTimesOutOnlyWithoutAcks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const timeout = 2 * time.Second
		f := newImportLimiter(t.Context(), timeout, 0)
		defer f.end()
		time.Sleep(10 * timeout)
		for range 3 {
			if _, err := f.acquire(1); err != nil {
				t.Fatalf("timed out with no writes in flight: %v", err)
			}
		}
		for range 10 {
			time.Sleep(timeout * 3 / 4)
			if _, err := f.acquire(1); err != nil {
				t.Fatalf("timed out while other writes were acknowledged: %v", err)
			}
			f.acknowledged(1, 0, timeout)
		}
		time.Sleep(timeout + time.Millisecond)
		synctest.Wait()
		if !errors.Is(f.Err(), context.DeadlineExceeded) {
			t.Errorf("nothing was acknowledged for %v: %v", timeout, f.Err())
		}
	})
}

func TestAnImportHoldsABoundedNumberOfBytes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newImportLimiter(t.Context(), time.Hour, 0)
		defer f.end()
		if _, err := f.acquire(2 * maxImportBytes); err != nil { // an oversized record is admitted alone
			t.Fatal(err)
		}
		entered := 0
		go func() {
			for {
				if _, err := f.acquire(maxImportBytes / 4); err != nil {
					return
				}
				entered++
			}
		}()
		synctest.Wait()
		if entered != 0 {
			t.Errorf("%d records admitted while an oversized record holds the whole quota", entered)
		}
		f.abandon(2 * maxImportBytes)
		synctest.Wait()
		if entered != 4 {
			t.Errorf("%d quarter-quota records in flight, want 4", entered)
		}
	})
}
