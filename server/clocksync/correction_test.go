package clocksync

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

func TestASmallSkewEndsUnattended(t *testing.T) {
	t.Parallel()
	for _, seconds := range [][]time.Duration{
		{2}, {-2}, {10, 10, 10}, {-10, -10, -10}, {0, 7, 7}, {-5, 0, 5}, {3, 6, 9}, {0, 0, 9},
		{-4, -4, -4, 0, 3600},
	} {
		t.Run(fmt.Sprintf("%d", seconds), func(t *testing.T) {
			c := newCluster(t, len(seconds))
			for i, m := range c.machines {
				c.set(seconds[i]*time.Second, m)
			}
			for passed := time.Second; passed < 10*time.Minute; passed += time.Second {
				c.run(time.Second)
				limit := (passed + time.Second) / 45 // 2%, and the slewing of package osclock
				c.wantGain(-limit, limit)
				if text, small := c.machines[0].a.DescribeSkew(); !small {
					t.Fatal(text)
				}
			}
			median := seconds[len(seconds)/2] * time.Second
			c.wantGain(median-Tolerance-maxSlewLag, median+Tolerance+maxSlewLag)
			if skew := c.machines[len(seconds)/2].a.Skew(); skew != 0 {
				t.Fatalf("a skew of %v remains", skew)
			}
		})
	}
}

func TestClusterTimeCatchesUpOnlyTogetherAndWithASmallSkew(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.set(11*time.Second, c.machines...)
	c.run(2 * defaultSlowAfter)
	c.stop(false, c.machines[2])
	c.set(9*time.Second, c.machines...)
	c.run(time.Minute)
	c.wantGain(0, 0)
	c.start(c.machines[2])
	for range 60 { // a paused node votes but does not catch up
		c.machines[2].a.Pause(1)
		c.run(time.Second)
	}
	c.wantGain(0, 2*maxSlewLag)
}

func (c *cluster) wantDoubt(want bool, times ...time.Duration) {
	c.t.Helper()
	for i, m := range c.machines {
		for _, at := range times {
			if err := m.a.TimeOfDay().Check(hlc.New(at.Milliseconds(), 0)); (err != nil) != want {
				c.t.Fatalf("node %d, %v ago: got %v, want doubt: %v", i, c.now-at, err, want)
			}
		}
	}
}

func TestOnlyThePeriodsOfSkewsAreInDoubt(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	var certain, doubtful []time.Duration
	for _, by := range []time.Duration{5 * time.Second, time.Hour, -9 * time.Second, -20 * time.Second} {
		first := c.machines[0]
		jumped := c.now + first.wrong
		certain = append(certain, jumped+min(by, 0)-10*time.Second)
		doubtful = append(doubtful, jumped+by/2, jumped+20*time.Second)
		c.set(first.wrong+by, c.machines...)
		c.run(30 * time.Second)
		c.start(c.machines...)
		c.wantDoubt(false, certain...)
		c.wantDoubt(true, doubtful...)
		if by > hlc.SmallSkew {
			first.a.Pause(1)
			c.must(first.a.Advance(1, by))
		}
		c.run(time.Hour)
	}
	c.machines[2].anchor = Anchor{} // a replacement
	c.start(c.machines...)
	c.wantDoubt(false, certain...)
	c.wantDoubt(true, doubtful...)
}

func TestARevertedJumpLeavesNoDoubt(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	for _, wrong := range []time.Duration{time.Hour, 0, -time.Hour, 0} {
		c.set(wrong, c.machines...)
		c.run(time.Minute)
	}
	c.wantDoubt(false, c.now, c.now-90*time.Second, c.now-210*time.Second, c.now-time.Hour/2)
}

func TestAnUpgradeDoesNotMoveTheStartOfASkew(t *testing.T) {
	t.Parallel()
	for _, by := range []time.Duration{time.Minute, -time.Minute} {
		for wrong := 1; wrong <= 3; wrong++ {
			t.Run(fmt.Sprint(by, " on ", wrong), func(t *testing.T) {
				c := newCluster(t, 3)
				c.set(by, c.machines[:wrong]...)
				during := c.now + time.Minute
				c.run(4 * time.Minute)
				for _, m := range c.machines { // as release 0.4.0 saves it
					m.anchor.SkewedSince, m.anchor.Doubts, m.anchor.Tracked = 0, nil, false
				}
				c.start(c.machines...)
				c.run(time.Minute)
				c.wantDoubt(wrong > 1, during)
				c.run(time.Hour)
				c.wantDoubt(wrong > 1, during)
			})
		}
	}
}
