package process

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// A node goes back to the previous release after blind puts. The range stops making them, and its
// key count becomes exact.
func TestRollbackToAReleaseWithoutBlindPuts(t *testing.T) {
	long(t)
	old := filepath.Join(releasedPrograms(t, secondRelease), "flotilla-node")
	// A new leader counts its lookups from zero, and does not go blind for writes that began before
	// its election. Long support keeps a busy machine from causing elections.
	c := startCluster(t, 3, "--gc-window", "20s", "--check-every", "1s", "--load-split-ops", "-1",
		"--support-duration", "3s")
	c.eventually("placement", "pause")
	back, current := c.Nodes[2], c.Nodes[:2]
	names := c.names(current...)
	cl, keys := c.Open(), 0
	blindPuts := func() (sum float64) {
		for _, p := range current {
			n, err := p.Metric("flotilla_blind_puts_total")
			if err != nil {
				t.Fatal(err)
			}
			sum += n
		}
		return sum
	}
	// write adds keys and overwrites older ones, enough for a range to go blind and to misestimate
	// its key count. It returns the number of blind puts.
	write := func() float64 {
		before := blindPuts()
		for range 30 {
			var ops []client.Op
			for range 50 {
				ops = append(ops, client.PutOp(fmt.Append(nil, "k", keys), nil),
					client.PutOp(fmt.Append(nil, "k", keys%1500), nil))
				keys++
			}
			for _, r := range cl.Batch(t.Context(), ops) {
				if r.Err != nil {
					t.Fatal(r.Err)
				}
			}
		}
		return blindPuts() - before
	}
	for _, leader := range []string{"#2", "#1"} { // the second leader has no keys in memory
		c.eventually("ranges", "transfer", "r2", names.Replace(leader))
		if write() == 0 {
			t.Fatal("no put was blind")
		}
	}

	back.Kill()
	back.Executable = old
	back.Start()
	c.AwaitHealthy(90 * time.Second)
	write() // the leader notices the old node at its next sample
	if n := write(); n != 0 {
		t.Errorf("%v puts were blind beside an old node", n)
	}
	c.poll("an exact key count", func() error {
		want := fmt.Sprintf(`"keys":%d,`, keys)
		if out := c.Flotilla("ranges", "ls", "-o", "json").Stdout; !strings.Contains(out, want) {
			return fmt.Errorf("want %s in %s", want, out)
		}
		return nil
	})
}
