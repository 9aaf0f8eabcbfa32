package process

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// pauses returns how often and for how long merges blocked writes to their left or right range, as
// selected by half.
func (c *cluster) pauses(half string) (count, seconds float64) {
	c.T.Helper()
	for _, p := range c.Nodes {
		for name, sum := range map[string]*float64{"count": &count, "sum": &seconds} {
			v, err := p.Metric(fmt.Sprintf("flotilla_merge_freeze_seconds_%s{half=%q}", name, half))
			if err != nil {
				c.T.Fatal(err)
			}
			*sum += v
		}
	}
	return count, seconds
}

// Under load, a range is repeatedly relocated and merged immediately, before its new leader has
// reported on the other replicas. The test logs how long writes were blocked.
func TestARangeIsMergedRightAfterItWasRelocated(t *testing.T) {
	long(t)
	const rounds = 4
	c := startCluster(t, 4)
	c.until(60*time.Second, replicated(3))
	if r := c.Flotilla("placement", "pause"); r.Code != 0 { // only the test moves replicas
		t.Fatalf("pause: %s", r.Stderr)
	}
	c.until(60*time.Second, func([]placed) string {
		r := c.Flotilla("placement", "ops", "-o", "json")
		if r.Code != 0 || strings.TrimSpace(r.Stdout) != "" {
			return "operators are still running: " + r.Stdout + r.Stderr
		}
		return ""
	})
	w := startBackgroundWriters(c, c.Open(), 4)
	w.awaitProgress(t, 50, 30*time.Second)
	for round := range rounds {
		if r := c.Flotilla("ranges", "split", "--at", "w2/"); r.Code != 0 {
			t.Fatalf("split: %s", r.Stderr)
		}
		var left uint64
		c.until(60*time.Second, func(all []placed) string {
			if len(all) != 3 {
				return fmt.Sprintf("%d ranges are known", len(all))
			}
			left = all[1].ID
			return replicated(3)(all)
		})
		to := []string{"ranges", "relocate", fmt.Sprint(left)}
		for i := range 3 {
			to = append(to, fmt.Sprintf("n%d", (round+i)%4+1))
		}
		c.until(60*time.Second, func([]placed) string { // a node that has just started may not lead yet
			if r := c.Flotilla(to...); r.Code != 0 {
				return fmt.Sprintf("%v (exit %d): %s%s", to, r.Code, r.Stdout, r.Stderr)
			}
			return ""
		})
		if r := c.Flotilla("ranges", "merge", fmt.Sprint(left)); r.Code != 0 {
			t.Fatalf("merge (exit %d): %s%s\n%s", r.Code, r.Stdout, r.Stderr,
				c.Flotilla("placement", "explain", fmt.Sprint(left)).Stdout)
		}
	}
	for _, half := range []string{"left", "right"} {
		count, seconds := c.pauses(half)
		if count < rounds {
			t.Errorf("%v pauses of %s halves in %d merges", count, half, rounds)
		}
		t.Logf("%s halves: %v merges, writes waited %.1f ms on average", half, count,
			1000*seconds/count)
	}
	w.awaitProgress(t, 50, 30*time.Second)
	if n := w.fails.Load(); n != 0 {
		t.Errorf("%d writes failed", n)
	}
	w.verify(t, c.Open())
}
