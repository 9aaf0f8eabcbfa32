package placement

import (
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// The test compares the driver's answer with the true ranges, while their reports are late or lost.
func TestQuorumsHoldWhileTheClusterGrowsAndNodesFail(t *testing.T) {
	t.Parallel()
	for seed := range seeds(2, 10) {
		w := newWorld(t, seed, 11)
		w.loss = 0.2
		run := func(d time.Duration) (listed, spare int) {
			for range d / tick {
				w.run(tick)
				var nodes []ids.NodeID
				nodes, spare = w.node(w.driver).d.Quorums()
				listed = len(nodes)
				for _, r := range w.ranges {
					voters := r.voters()
					unlisted := func(n uint64) bool { return !slices.Contains(nodes, ids.NodeID(n)) }
					if listed > 0 && (len(voters)/2+1 <= spare || slices.ContainsFunc(voters, unlisted)) {
						t.Fatalf("the driver can spare %d of %v, but a range has the voters %v", spare, nodes, voters)
					}
				}
			}
			return listed, spare
		}
		expect := func(d time.Duration, wantListed, wantSpare int) {
			t.Helper()
			if listed, spare := run(d); listed != wantListed || spare != wantSpare {
				t.Fatalf("the driver can spare %d of %d nodes, want %d of %d", spare, listed, wantSpare, wantListed)
			}
		}
		expect(10*time.Second, 1, 0)
		for range 4 {
			w.join()
		}
		expect(2*time.Minute, 5, 1)
		w.moveDriver(2)
		if nodes, _ := w.node(2).d.Quorums(); nodes != nil {
			t.Errorf("a driver without reports listed %v", nodes)
		}
		w.node(3).up = false
		expect(30*time.Second, 5, 1)
		expect(3*time.Minute, 4, 1) // its replicas have been replaced
	}
}
