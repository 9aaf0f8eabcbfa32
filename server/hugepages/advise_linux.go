package hugepages

import (
	"bufio"
	"os"
	"runtime/metrics"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// minMappingBytes is the smallest mapping that gets huge pages. The heap grows in steps of 4 MiB;
// smaller mappings hold the runtime's own tables.
const minMappingBytes = 4 << 20

// mapping is an address range.
type mapping struct{ from, to uintptr }

// Advisor requests huge pages. The zero value is ready to use.
type Advisor struct {
	advice  uintptr // the last advice given
	total   uint64  // bytes that the runtime had mapped at that time
	advised map[mapping]struct{}
}

// Advise requests huge pages for the memory mapped since the last call. Call it periodically,
// because the heap grows.
//
// Within minutes, the kernel refills huge pages that the runtime has partly released, and the
// runtime does not notice. If the runtime's total mapped memory exceeds GOMEMLIMIT, Advise
// therefore requests small pages, so that the process stays within its container's limit.
func (a *Advisor) Advise() {
	advice := uintptr(unix.MADV_HUGEPAGE)
	total, exceeds := mapped()
	if exceeds {
		advice = unix.MADV_NOHUGEPAGE
	}
	switch {
	case advice != a.advice:
		a.advice, a.advised = advice, nil
	case total == a.total: // nothing new was mapped, so skip the linear scan of the mappings
		return
	}
	a.total = total
	now := make(map[mapping]struct{}, len(a.advised))
	for _, m := range anonymous() {
		now[m] = struct{}{}
		if _, ok := a.advised[m]; !ok {
			// This is only a hint, so errors are ignored. See madvise(2).
			_, _, _ = unix.Syscall(unix.SYS_MADVISE, m.from, m.to-m.from, advice)
		}
	}
	a.advised = now
}

// mapped returns the runtime's mapped memory, including released pages, and whether it exceeds
// GOMEMLIMIT by more than 1/16. The container's limit may be only 1/8 above GOMEMLIMIT.
func mapped() (total uint64, exceeds bool) {
	m := []metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/gc/gomemlimit:bytes"}}
	metrics.Read(m)
	total, limit := m[0].Value.Uint64(), m[1].Value.Uint64()
	return total, total > limit+limit/16
}

// anonymous returns the large, writable, anonymous mappings. See proc_pid_maps(5).
func anonymous() (found []mapping) {
	f, err := os.Open("/proc/self/maps")
	if err != nil {
		return nil
	}
	defer func() { _ = f.Close() }()
	for lines := bufio.NewScanner(f); lines.Scan(); {
		// from-to permissions offset device inode [name]
		fields := strings.Fields(lines.Text())
		if len(fields) < 5 || fields[1] != "rw-p" || fields[4] != "0" ||
			len(fields) > 5 && !strings.HasPrefix(fields[5], "[anon:") {
			continue
		}
		from, to, _ := strings.Cut(fields[0], "-")
		first, err1 := strconv.ParseUint(from, 16, 64)
		end, err2 := strconv.ParseUint(to, 16, 64)
		if err1 == nil && err2 == nil && end-first >= minMappingBytes {
			found = append(found, mapping{uintptr(first), uintptr(end)})
		}
	}
	return found
}
