package sim

import "testing"

// Keyspaces are removed, reclaimed and used again under all the usual faults. Their neighbor loses
// nothing, and in every other run a backup must record every version.
func TestRemovalsThroughFaults(t *testing.T) {
	total := map[string]int{}
	for seed := uint64(1); seed <= 6; seed++ {
		o := Derive(seed)
		if seed%2 == 0 {
			o = withBackups(o)
		}
		o.Removals, o.Creators, o.Txns.Late = true, 1, false
		o.FaultInterval *= 3 // a merge needs every replica of both ranges
		r := runSeed(t, o)
		if r.Err != nil {
			t.Fatalf("seed %d: %v", seed, r.Err)
		}
		t.Logf("seed %d: %d reclaimed", seed, r.Counters["keyspaces_reclaimed"])
		for k, v := range r.Counters {
			total[k] += v
		}
	}
	for _, name := range []string{"keyspaces_reclaimed", "keyspaces_revived"} {
		if total[name] == 0 {
			t.Errorf("%s never happened", name)
		}
	}
}
