package protect

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

type wallClock struct {
	hlc.Clock
	now int64
}

func (c *wallClock) Wall() int64 { return c.now }

// Reports and a paused client's reads have fixed periods, which a short window does not shorten.
// Whatever their phases, another node must hold the snapshot before the window has passed it, and
// at every moment from then on.
func TestAHoldReachesOtherNodesInTimeAndNeverLapses(t *testing.T) {
	const start, tick, touchEvery, reportEvery = 1_000_000, 50, 2000, 1100
	for _, window := range []time.Duration{3 * time.Second, 4 * time.Second, 9 * time.Second, time.Minute} {
		t.Run(fmt.Sprint(window), func(t *testing.T) {
			for phase := int64(0); phase < reportEvery*reportEvery/tick; phase += tick {
				clock := &wallClock{now: start}
				serving := New(clock, window, time.Minute, time.Hour)
				other := New(clock, window, time.Minute, time.Hour)
				snapshot := hlc.New(start, 0)
				var atDriver []*metapb.ScanHold
				for age := int64(0); age < 3*window.Milliseconds(); age += tick {
					clock.now = start + age
					if (age+phase/reportEvery*tick)%reportEvery == 0 {
						other.RecordRemote(atDriver)
					}
					if (age+phase)%reportEvery == 0 {
						atDriver = serving.Local()
					}
					if age%touchEvery == 0 {
						serving.RecordScan(nil, nil, snapshot)
					}
					held := other.Oldest(nil, []byte("z"), false)
					if age >= window.Milliseconds() && held != snapshot {
						t.Fatalf("phase %d: the snapshot is unprotected after %d ms", phase, age)
					}
				}
			}
		})
	}
}
