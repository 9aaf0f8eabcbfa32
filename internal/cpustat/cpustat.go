// Package cpustat measures how much CPU time a process is denied: by other processes, by the limit
// of its cgroup, or by a hypervisor. It reads Linux's counters, and reports zeros elsewhere.
//
// The Go runtime's /sched/latencies cannot tell these causes from the process's own load, nor can
// the lateness of a timer. Pressure stall information covers a whole cgroup or machine, so a busy
// neighbour on other cores would count. The files are described at docs.kernel.org, in
// scheduler/sched-stats, scheduler/sched-bwc, admin-guide/cgroup-v2 and filesystems/proc.
package cpustat

import (
	"cmp"
	"io/fs"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/cgroup"
)

// Cores returns how many cores the process can use at once. A node raises GOMAXPROCS on one core.
func Cores() int { return min(runtime.GOMAXPROCS(0), runtime.NumCPU()) }

// Usage holds what was counted during an interval. Intervals can be added up.
type Usage struct {
	Elapsed time.Duration
	// Waited is the time that the process's threads were runnable without a core, before the
	// Slices times that they got one.
	Waited time.Duration
	Slices uint64
	// Throttled is the time for which a cgroup's limit stopped the process.
	Throttled time.Duration
	// Stolen is the time for which the hypervisor withheld the average core of the machine.
	Stolen time.Duration
}

// Add adds another interval.
func (u *Usage) Add(v Usage) {
	u.Elapsed += v.Elapsed
	u.Waited += v.Waited
	u.Slices += v.Slices
	u.Throttled += v.Throttled
	u.Stolen += v.Stolen
}

// Pressure returns the averages over the interval.
func (u Usage) Pressure() Pressure {
	elapsed := float64(max(u.Elapsed, 1))
	return Pressure{
		Delay:     u.Waited / time.Duration(max(u.Slices, 1)),
		Throttled: float64(u.Throttled) / elapsed, Stolen: float64(u.Stolen) / elapsed,
	}
}

// Pressure describes a shortage of CPU time.
type Pressure struct {
	Delay             time.Duration // the scheduling delay: how long a thread waits for a core
	Throttled, Stolen float64       // as shares of the time
}

// The levels from which a shortage matters. The delay is a mean that includes many quick handoffs
// between the process's own threads, so it is small: each busy process on the same core adds about
// 0.1 ms. At HighDelay a write takes tens of milliseconds, and at twice that, up to a second.
const (
	HighDelay     = 2 * time.Millisecond
	HighThrottled = 0.2
	HighStolen    = 0.25
)

// High reports whether any measure has reached its level.
func (p Pressure) High() bool { return p.exceeds(1) }

// Severe reports whether the process may be stopped for long enough to miss its peers' deadlines.
func (p Pressure) Severe() bool { return p.exceeds(2) }

func (p Pressure) exceeds(factor float64) bool {
	return float64(p.Delay) >= factor*float64(HighDelay) || p.Throttled >= factor*HighThrottled ||
		p.Stolen >= factor*HighStolen
}

// SyncDelay estimates what the scheduling delay adds to a disk sync, which needs several wakeups in
// the process and in the kernel.
func (p Pressure) SyncDelay() time.Duration { return 6 * p.Delay }

// Sampler turns the kernel's counters into intervals. It is not safe for concurrent use.
type Sampler struct {
	Root fs.FS // the root of the file system

	cgroups cgroup.Locator
	last    counters
}

// counters holds the kernel's totals at one time.
type counters struct {
	at           time.Time
	threads      map[string]thread // by ID
	groups       map[string]group  // by directory; only those with a limit
	steal, ticks int64
}

type thread struct{ waited, slices int64 }

type group struct {
	quota, period    time.Duration
	throttledPeriods int64
	throttled        time.Duration // summed over all cores
}

// Sample returns what was counted since the previous call. The first call returns zeros.
func (s *Sampler) Sample(now time.Time) (u Usage) {
	last := s.last
	s.last = counters{at: now, threads: readThreads(s.Root), groups: s.readGroups()}
	s.last.steal, s.last.ticks = readSteal(s.Root)
	if last.at.IsZero() {
		return u
	}
	u.Elapsed = now.Sub(last.at)
	for id, t := range s.last.threads {
		// A thread that has exited takes its counts with it, so compare each thread with itself.
		if before, ok := last.threads[id]; ok && t.slices >= before.slices {
			u.Waited += time.Duration(max(t.waited-before.waited, 0))
			u.Slices += uint64(t.slices - before.slices)
		}
	}
	for dir, g := range s.last.groups {
		if before, ok := last.groups[dir]; ok {
			// Each is an upper bound: the time is summed over cores, and a period is only partly
			// lost.
			periods := time.Duration(g.throttledPeriods-before.throttledPeriods) * g.period
			u.Throttled = max(u.Throttled, min(g.throttled-before.throttled, periods, u.Elapsed))
		}
	}
	steal, ticks := s.last.steal-last.steal, s.last.ticks-last.ticks
	if 0 < steal && steal <= ticks {
		u.Stolen = time.Duration(float64(u.Elapsed) * float64(steal) / float64(ticks))
	}
	return u
}

// Limit returns the lowest cgroup limit at the last sample, in cores, or 0 if there is none.
func (s *Sampler) Limit() (cores float64) {
	for _, g := range s.last.groups {
		if c := float64(g.quota) / float64(g.period); cores == 0 || c < cores {
			cores = c
		}
	}
	return cores
}

func readThreads(root fs.FS) map[string]thread {
	entries, _ := fs.ReadDir(root, "proc/self/task")
	all := make(map[string]thread, len(entries))
	for _, e := range entries {
		// The fields are the time on a core and the time waiting, in nanoseconds, and the slices.
		if f := fields(root, "proc/self/task", e.Name(), "schedstat"); len(f) >= 3 {
			all[e.Name()] = thread{number(f[1]), number(f[2])}
		}
	}
	return all
}

// readGroups reads the process's cgroup and its ancestors, whose limits also apply.
func (s *Sampler) readGroups() map[string]group {
	s.cgroups.Root, s.cgroups.Controller = s.Root, "cpu"
	all := map[string]group{}
	for _, dir := range s.cgroups.Dirs() {
		if g := cmp.Or(readV2(s.Root, dir), readV1(s.Root, dir)); g.quota > 0 && g.period > 0 {
			all[dir] = g
		}
	}
	return all
}

func readV1(root fs.FS, dir string) group {
	quota := fields(root, dir, "cpu.cfs_quota_us")
	if len(quota) == 0 || number(quota[0]) <= 0 {
		return group{}
	}
	limit := append(quota, fields(root, dir, "cpu.cfs_period_us")...)
	return readGroup(root, dir, limit, "throttled_time", time.Nanosecond)
}

func readV2(root fs.FS, dir string) group {
	return readGroup(root, dir, fields(root, dir, "cpu.max"), "throttled_usec", time.Microsecond)
}

// readGroup reads cpu.stat, if limit holds a quota and a period in microseconds.
func readGroup(root fs.FS, dir string, limit []string, timeKey string, unit time.Duration) group {
	if len(limit) != 2 || number(limit[0]) <= 0 {
		return group{}
	}
	stat := fields(root, dir, "cpu.stat")
	value := func(key string) int64 {
		if i := slices.Index(stat, key); i >= 0 && i+1 < len(stat) {
			return number(stat[i+1])
		}
		return 0
	}
	return group{
		quota:            time.Duration(number(limit[0])) * time.Microsecond,
		period:           time.Duration(number(limit[1])) * time.Microsecond,
		throttledPeriods: value("nr_throttled"), throttled: time.Duration(value(timeKey)) * unit,
	}
}

// readSteal returns the machine's stolen and total clock ticks.
func readSteal(root fs.FS) (steal, total int64) {
	data, _ := fs.ReadFile(root, "proc/stat")
	line, _, _ := strings.Cut(string(data), "\n")
	const stealField = 8 // the fields after it are included in earlier ones
	f := strings.Fields(line)
	if len(f) <= stealField {
		return 0, 0
	}
	for _, ticks := range f[1 : stealField+1] {
		total += number(ticks)
	}
	return number(f[stealField]), total
}

// fields returns the words of a file, or none if it cannot be read.
func fields(root fs.FS, elem ...string) []string {
	data, _ := fs.ReadFile(root, path.Join(elem...))
	return strings.Fields(string(data))
}

// number returns 0 for anything else, such as "max".
func number(text string) int64 {
	n, _ := strconv.ParseInt(text, 10, 64)
	return n
}
