package nodecmd

import (
	"runtime/debug"
	"sync"
	"time"
)

// The replicas created at startup are long-lived, but their allocations are interleaved with
// temporary ones. Freeing the temporary objects fragments the heap: with 50,000 replicas, each
// replica wastes 3.4 KB on top of its 4.2 KB of live data. Collecting more often reduces the waste,
// but takes a tenth of a busy node's CPU time.
const (
	// startPercent is the GOGC value used until the process has run for startTime.
	startPercent = 40
	startTime    = time.Minute
	// A node with fewer than manyReplicas has little to waste, and restores GOGC once it is ready.
	manyReplicas = 2000
)

// lowerGCPercent lowers GOGC temporarily during startup. Call the result with the number of
// replicas when the node is ready.
func lowerGCPercent() (ready func(replicas int)) {
	usual := debug.SetGCPercent(startPercent)
	restore := sync.OnceFunc(func() { debug.SetGCPercent(usual) })
	if usual < startPercent { // already lower, or off
		restore()
	}
	time.AfterFunc(startTime, restore)
	return func(replicas int) {
		if replicas < manyReplicas {
			restore()
		}
	}
}
