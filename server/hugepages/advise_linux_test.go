package hugepages

import (
	"os"
	"runtime"
	"runtime/debug"
	"strings"
	"testing"
	"unsafe"
)

// The heap must be in one of the advised mappings. The flag "hg" shows that the kernel accepted the
// advice; see VmFlags in proc_pid_smaps(5).
func TestTheHeapGetsHugePages(t *testing.T) {
	block := make([]byte, 64<<20)
	at := uintptr(unsafe.Pointer(unsafe.SliceData(block)))
	defer runtime.KeepAlive(block)
	if _, err := os.Stat("/sys/kernel/mm/transparent_hugepage/enabled"); err != nil {
		t.Skip("this system has no transparent huge pages")
	}
	var a Advisor
	a.Advise()
	inside := false
	for m := range a.advised {
		inside = inside || m.from <= at && at < m.to
	}
	if !inside {
		t.Fatalf("the 64 MiB block at %x is not in any of %x", at, a.advised)
	}
	if !hasHugePageFlag(t) {
		t.Error("no mapping has the flag hg")
	}
}

func hasHugePageFlag(t *testing.T) (found bool) {
	t.Helper()
	maps, err := os.ReadFile("/proc/self/smaps")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(maps)) {
		found = found || strings.HasPrefix(line, "VmFlags:") && strings.Contains(line, " hg")
	}
	return found
}

// The runtime stays below its memory limit by releasing pages. With huge pages enabled, the kernel
// would back them with memory again.
func TestHugePagesRespectMemoryLimit(t *testing.T) {
	block := make([]byte, 64<<20)
	var a Advisor
	a.Advise()
	runtime.KeepAlive(block)
	block = nil
	debug.FreeOSMemory()
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(32 << 20))
	a.Advise()
	if hasHugePageFlag(t) {
		t.Error("memory released to stay below the limit may be refilled as huge pages")
	}
}
