package main

import (
	"fmt"
	"strings"
	"testing"
)

func TestAlternateGivesEachRunNewStores(t *testing.T) {
	var events []string
	note := func(what string, build int) { events = append(events, fmt.Sprintf("%s:%d", what, build)) }
	b := &bench{options: &options{runs: 2}}
	b.execute(t.Context(), 0, func(b *bench) {
		b.Cleanup(func() { events = append(events, "end") })
		start := func(build int) *store {
			note("start", build)
			b.Cleanup(func() { note("stop", build) })
			return &store{}
		}
		b.alternate(2, start, func(row, build int) { note(fmt.Sprint("row", row), build) })
	})
	const want = "start:0 start:1 row0:0 row0:1 row1:0 row1:1 stop:1 stop:0 " +
		"start:1 start:0 row0:1 row0:0 row1:1 row1:0 stop:0 stop:1 end"
	if got := strings.Join(events, " "); got != want || b.failed {
		t.Errorf("got %s (failed: %v), want %s", got, b.failed, want)
	}
}

func TestPercentile(t *testing.T) {
	var values []float64
	for i := range 200 {
		values = append(values, float64(200-i))
	}
	for p, want := range map[float64]float64{0.5: 100, 0.99: 198, 1: 200} {
		if got := percentile(values, p); got != want {
			t.Errorf("percentile %v is %v, want %v", p, got, want)
		}
	}
}
