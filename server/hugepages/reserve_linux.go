package hugepages

import (
	"math"
	"os"
	"runtime"
	"runtime/debug"
	"strings"

	"golang.org/x/sys/unix"
)

// blockBytes is the size of one allocation of Reserve. The runtime clears an allocation, and so
// makes it resident, if it includes a free page that was not released. Small blocks limit that to
// the first few.
const blockBytes = 4 << 20

// Reserve grows the heap's address space by about n bytes and requests huge pages for it. It uses
// no memory except for the runtime's tables, which take a thousandth of n.
//
// The runtime maps address space just before it uses it, so Advise alone comes too late: the memory
// already has small pages, which the kernel merges at only about 100 MiB a minute. But the runtime
// never unmaps its heap, and the advice stays with a mapping when its pages are released.
//
// Call it at startup, because it pauses and then forces garbage collection. n must be well below
// the runtime's memory limit; see Advisor.Advise.
func Reserve(n int64) {
	if !onRequest() || !addressSpaceIsFree() {
		return
	}
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	blocks := make([][]byte, n/blockBytes)
	for i := range blocks {
		blocks[i] = make([]byte, blockBytes)
	}
	new(Advisor).Advise()
	runtime.KeepAlive(blocks)
	debug.FreeOSMemory()
}

// onRequest reports whether the kernel provides huge pages only to mappings that request them.
func onRequest() bool {
	mode, _ := os.ReadFile("/sys/kernel/mm/transparent_hugepage/enabled")
	return strings.Contains(string(mode), "[madvise]")
}

// addressSpaceIsFree reports whether unused mappings count against no limit. The runtime ends the
// process if the kernel refuses a mapping. See proc_sys_vm(5) and getrlimit(2).
func addressSpaceIsFree() bool {
	const strictOvercommit = "2"
	mode, err := os.ReadFile("/proc/sys/vm/overcommit_memory")
	if err != nil || strings.TrimSpace(string(mode)) == strictOvercommit {
		return false
	}
	for _, resource := range []int{unix.RLIMIT_AS, unix.RLIMIT_DATA} {
		var limit unix.Rlimit
		if unix.Getrlimit(resource, &limit) != nil || limit.Cur != math.MaxUint64 {
			return false
		}
	}
	return true
}
