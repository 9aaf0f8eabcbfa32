package api

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

func TestWatchWindowGrowsOnlyWhileADistantLeaderLimitsIt(t *testing.T) {
	const largest, long = minWatchWindow << maxWindowDoublings, 100 * time.Millisecond
	var w watchWindow
	var now time.Duration
	for _, phase := range []struct {
		name         string
		wait, send   time.Duration
		share, wants int // a batch has 1/share of the window
	}{
		{"a near leader", time.Millisecond, 0, 1, minWatchWindow},
		{"a distant leader", long, 0, 1, largest},
		{"a slow caller", 0, long, 1, minWatchWindow},
		{"a distant leader again", long, 0, 1, largest},
		{"few changes", long, 0, 1000, minWatchWindow},
	} {
		for range 2 * maxWindowDoublings {
			now += phase.wait + phase.send
			w.adapt([]client.Event{{Value: make([]byte, w.size()/phase.share)}}, now-phase.send, now)
		}
		if w.size() != phase.wants {
			t.Errorf("with %s, the window has %d bytes, want %d", phase.name, w.size(), phase.wants)
		}
	}
}
