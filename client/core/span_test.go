package core

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestAScanProbesFewEmptyRangesAtOnceIfTheyAreSlow(t *testing.T) {
	t.Parallel()
	for latency, want := range map[time.Duration]int{0: collectWindow, 2 * slowResponse: firstAhead} {
		var sent []kv.Request
		c := New(Config{Client: 1, Random: func() uint64 { return 0 }},
			recorder{send: func(_ ids.NodeID, r *kv.Request) { sent = append(sent, *r) }})
		for i := range uint64(100) {
			c.cache.merge(descriptor(2+i, 1, fmt.Sprintf(" %03d", i), fmt.Sprintf(" %03d", i+1), 1), 1)
		}
		now, peak, ended := time.Second, 0, 0
		for range 2 { // the second scan knows that the ranges were empty
			c.Start(now, &Call{
				Request: kv.Request{Verb: kv.VerbScan, Key: key("000"), End: key("100"), Timestamp: 5},
				Done:    func(*kv.Response) { ended++ },
			})
			for len(sent) > 0 {
				round := sent
				sent, now, peak = nil, now+latency, max(peak, len(round))
				for _, r := range round {
					c.Response(now, 1, &kv.Response{ID: r.ID, Timestamp: 5})
				}
			}
		}
		if peak != want || ended != 2 {
			t.Errorf("with a latency of %v: %d requests at once, and %d scans ended", latency, peak, ended)
		}
	}
}
