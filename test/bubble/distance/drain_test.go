package distance

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/bubble"
)

// The driver's ticks make a drain's count of round trips vary too much for TestRoundTrips.
func TestADrainIsQuickWhileLeadersMoveToItsNode(t *testing.T) {
	const step, limit = 3 * roundTrip, 5 * time.Second // a range's backoff takes 10 s
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, regions)
		c.wide(30)
		c.pause(false)
		drain := func() { c.flotilla("", "nodes", "drain", "n3", "--interval", "10ms") }
		drain()
		for delay := time.Duration(0); delay <= 3*step; delay += step {
			time.Sleep(11 * time.Second) // until the ranges may be balanced again
			c.flotilla("", "nodes", "undrain", "n3")
			time.Sleep(delay)
			began := time.Now()
			drain()
			if took := time.Since(began); took > limit {
				t.Errorf("a drain %v after an undrain took %v, want at most %v", delay, took, limit)
			}
		}
	})
}
