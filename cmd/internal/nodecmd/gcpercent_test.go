package nodecmd

import (
	"runtime/debug"
	"testing"
	"time"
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

	now := time.Now()
	churn := func(loadsPerSecond int, d time.Duration) {
		for range d / time.Second {
			now = now.Add(time.Second)
			p.noteDormantAt(now, 2*manyDormant)
			p.noteDormantAt(now, 2*manyDormant-loadsPerSecond)
		}
	}
	churn(20, 2*busyTime)
	want("few loads", crowdedPercent)
	churn(100, 2*loadWindow)
	want("many loads", usual)
	churn(0, busyTime/2)
	want("a pause in the loads", usual)
	churn(0, busyTime)
	want("no more loads", crowdedPercent)
}
