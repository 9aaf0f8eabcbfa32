package hugepages

import (
	"fmt"
	"math"
	"os"
	"runtime"
	"runtime/metrics"
	"strings"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Memory must have the advice before its first use, without a call of Advise.
func TestReservedHeapHasHugePagesBeforeItIsUsed(t *testing.T) {
	if !onRequest() || !addressSpaceIsFree() {
		t.Skip("Reserve does nothing on this system")
	}
	const reserved = 1 << 30
	before := peakResident(t)
	Reserve(reserved)
	if grown := peakResident(t) - before; grown > reserved/8 {
		t.Errorf("reserving %d MiB made %d MiB resident", reserved>>20, grown>>20)
	}
	block := make([]byte, reserved/2)
	defer runtime.KeepAlive(block)
	for _, b := range []*byte{&block[0], &block[len(block)-1]} {
		if at := uintptr(unsafe.Pointer(b)); !advisedAt(t, at) {
			t.Errorf("the mapping at %x does not have the flag hg", at)
		}
	}
}

// The runtime cannot survive a mapping that exceeds a resource limit.
func TestNothingIsReservedUnderAResourceLimit(t *testing.T) {
	for _, resource := range []int{unix.RLIMIT_AS, unix.RLIMIT_DATA} {
		var usual unix.Rlimit
		if err := unix.Getrlimit(resource, &usual); err != nil {
			t.Fatal(err)
		}
		limited := unix.Rlimit{Cur: min(usual.Cur, math.MaxInt64), Max: usual.Max}
		if err := unix.Setrlimit(resource, &limited); err != nil {
			t.Fatal(err)
		}
		before := allocated()
		Reserve(1 << 30)
		if got := allocated() - before; got >= blockBytes {
			t.Errorf("with a limit on resource %d, Reserve allocated %d bytes", resource, got)
		}
		if err := unix.Setrlimit(resource, &usual); err != nil {
			t.Fatal(err)
		}
	}
}

func allocated() uint64 {
	sample := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

func peakResident(t *testing.T) int64 {
	t.Helper()
	var usage unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &usage); err != nil {
		t.Fatal(err)
	}
	return usage.Maxrss << 10
}

// advisedAt reports whether the mapping that contains an address has the flag hg.
func advisedAt(t *testing.T, at uintptr) bool {
	t.Helper()
	maps, err := os.ReadFile("/proc/self/smaps")
	if err != nil {
		t.Fatal(err)
	}
	inside := false
	for line := range strings.Lines(string(maps)) {
		var from, to uintptr
		if _, err := fmt.Sscanf(line, "%x-%x", &from, &to); err == nil {
			inside = from <= at && at < to
		} else if inside && strings.HasPrefix(line, "VmFlags:") {
			return strings.Contains(line, " hg")
		}
	}
	return false
}
