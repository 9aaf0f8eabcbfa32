package ranges

import (
	"fmt"
	"math/rand/v2"
	"testing"
)

// coldNode returns a restarted node with 3 MiB in one range, and its queue of warm-up jobs.
func coldNode(t *testing.T) (n *node, keys []string, jobs *[]func()) {
	jobs = new([]func())
	w := oneNode(t, func(c *Config) { c.Warm = func(job func()) { *jobs = append(*jobs, job) } })
	n = w.nodes[1]
	value, random := make([]byte, 16<<10), rand.NewChaCha8([32]byte{})
	for i := range 192 {
		_, _ = random.Read(value) // incompressible; never fails
		keys = append(keys, fmt.Sprintf("k%03d", i))
		n.put(keys[i], string(value))
	}
	n.flush()
	n.crash()
	n.restart()
	w.leader(2)
	return n, keys, jobs
}

func TestGetsThatMissTheCacheWarmTheirRange(t *testing.T) {
	t.Parallel()
	for name, lease := range map[string]bool{"lease reads": true, "ReadIndex": false} {
		n, keys, jobs := coldNode(t)
		if n.w.lease = nil; lease {
			n.w.lease = leased
		}
		n.put("leader", "elected")
		for i, k := range keys[:48] {
			if n.get(k); i == 4 && len(*jobs) > 0 {
				t.Fatalf("%s: five gets started a warm-up", name)
			}
		}
		if len(*jobs) != 1 {
			t.Fatalf("%s: 48 cold gets started %d warm-ups", name, len(*jobs))
		}
		steps := 0
		for ; steps < len(*jobs); steps++ {
			(*jobs)[steps]()
		}
		before := n.store.Metrics().BlockCacheMisses
		for _, k := range keys {
			n.get(k)
		}
		missed := n.store.Metrics().BlockCacheMisses - before
		if steps != 2 || missed > 8 || len(*jobs) != steps { // filters are not loaded
			t.Errorf("%s: after %d steps, gets missed %d blocks and started %d more steps",
				name, steps, missed, len(*jobs)-steps)
		}
	}
}
