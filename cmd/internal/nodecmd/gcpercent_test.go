package nodecmd

import (
	"runtime/debug"
	"testing"
)

// Not parallel: GOGC belongs to the whole process.
func TestOnlyANodeWithManyReplicasKeepsCollectingOften(t *testing.T) {
	const usual = 100
	defer debug.SetGCPercent(debug.SetGCPercent(usual))
	p := lowerGCPercent()
	want := func(when string, percent int) {
		t.Helper()
		if got := debug.SetGCPercent(percent); got != percent {
			t.Errorf("GOGC is %d with %s", got, when)
		}
	}
	p.ready(manyReplicas)
	want("many replicas", startPercent)
	p.ready(manyReplicas - 1)
	want("few replicas", usual)
	p.noteDormant(manyDormant)
	want("many dormant replicas", crowdedPercent)
	p.noteDormant(manyDormant - 1)
	want("fewer dormant replicas", usual)
}
