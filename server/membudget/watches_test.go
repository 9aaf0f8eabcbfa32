package membudget

import (
	"math"
	"testing"
)

func TestWatchesGetHalfOfTheMemory(t *testing.T) {
	t.Parallel()
	for _, memory := range []int{512 << 20, 64 << 30} {
		if got := WatchLimit(int64(memory/8*7), min(memory/8, 1<<30)); got != memory/2 {
			t.Errorf("watches get %d of %d bytes", got, memory)
		}
	}
	if got := WatchLimit(math.MaxInt64, 1<<30); got != 4<<30 {
		t.Errorf("watches get %d bytes if the memory is unknown", got)
	}
}

func TestConnectionCountsOnceWhileItHasWatches(t *testing.T) {
	t.Parallel()
	b := New(minLargest)
	expect := func(want int) {
		t.Helper()
		if got := b.WatchStats().Reserved; got != want {
			t.Fatalf("%d bytes are reserved, want %d", got, want)
		}
	}
	conn, cost := b.ConnAt(nil), WatchCost{Bytes: 100, ReadBuffer: 10}
	first, _ := conn.AdmitWatch(cost)
	second, _ := conn.AdmitWatch(cost)
	first.SetExtra(1)
	expect(connBytes + 211)
	if _, err := conn.AdmitWatch(WatchCost{Bytes: 2 * b.watchLimit(), Essential: true}); err == nil {
		t.Error("essential streams have no limit")
	}
	first.Release()
	expect(connBytes + 110)
	second.Release()
	expect(0)
}
