package nodecmd

import (
	"runtime/debug"
	"testing"
)

// Not parallel: GOGC belongs to the whole process.
func TestOnlyANodeWithManyReplicasKeepsCollectingOften(t *testing.T) {
	const usual = 100
	defer debug.SetGCPercent(debug.SetGCPercent(usual))
	ready := lowerGCPercent()
	ready(manyReplicas)
	if got := debug.SetGCPercent(startPercent); got != startPercent {
		t.Errorf("GOGC is %d with many replicas", got)
	}
	ready(manyReplicas - 1)
	if got := debug.SetGCPercent(usual); got != usual {
		t.Errorf("GOGC is %d with few replicas", got)
	}
}
