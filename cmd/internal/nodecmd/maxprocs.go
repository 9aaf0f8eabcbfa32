package nodecmd

import (
	"os"
	"runtime"
)

// overlapSyncs lets a node on a single core work while it waits for the disk. A thread in fsync
// keeps its P until the runtime's monitor retakes it, which can take 10 ms (sysmon in
// runtime/proc.go). The runtime has the same minimum for CPU quotas.
func overlapSyncs() {
	const minProcs = 2
	if os.Getenv("GOMAXPROCS") == "" && runtime.GOMAXPROCS(0) < minProcs {
		runtime.GOMAXPROCS(minProcs)
	}
}
