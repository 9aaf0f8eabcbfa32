package server

import (
	"context"
	"math"
	"runtime/debug"
	"runtime/metrics"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/server/hugepages"
)

// After a burst of work, Go retains up to twice the live heap until the next collection. After a
// start or many splits, an idle node would hold as much garbage as data. So a node that becomes
// idle collects garbage once, and returns free memory to the system. An idle node allocates almost
// nothing, so this does not recur until the next burst.
const (
	memoryEvery = 10 * time.Second
	// idleAllocation is the maximum number of bytes that an idle node allocates in memoryEvery.
	idleAllocation = 2 << 20
	// burstAllocation is how many bytes the node must have allocated since it last returned memory
	// before it does so again.
	burstAllocation = 64 << 20
)

// burst decides when to return memory to the system.
type burst struct {
	seen     uint64 // total bytes allocated at the last check
	returned uint64 // total bytes allocated when memory was last returned
}

// over reports whether a burst of work has just ended, given the total bytes allocated.
func (b *burst) over(allocated uint64) bool {
	rest := allocated-b.seen <= idleAllocation
	b.seen = allocated
	if !rest || allocated-b.returned < burstAllocation {
		return false
	}
	b.returned = allocated
	return true
}

// returnMemory returns free memory to the system after each burst, until ctx is done.
func returnMemory(ctx context.Context) error {
	var b burst
	sample := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	return ctxtime.Every(ctx, memoryEvery, func() {
		metrics.Read(sample)
		if sample[0].Value.Kind() == metrics.KindUint64 && b.over(sample[0].Value.Uint64()) {
			debug.FreeOSMemory()
		}
	})
}

// useHugePages requests huge pages as the process grows, until ctx is done. It polls often, because
// a memtable needs them from its first write.
func useHugePages(ctx context.Context) error {
	var a hugepages.Advisor
	a.Advise()
	return ctxtime.Every(ctx, time.Second, a.Advise)
}

// usageWindow is the time constant of the exponentially weighted average of CPU usage.
const usageWindow = 10 * time.Second

// cpuUsage averages the number of cores that this process uses. It is sampled for each report.
type cpuUsage struct {
	at   time.Duration // time of the last sample
	cpu  time.Duration // CPU time used by then
	load float64       // in cores
}

// sample takes the total CPU time used so far, and returns the average number of cores in use. The
// first sample returns 0.
func (u *cpuUsage) sample(now, cpu time.Duration) float64 {
	passed := now - u.at
	if u.at != 0 && passed > 0 {
		used := max(0, (cpu-u.cpu).Seconds()/passed.Seconds())
		u.load += (used - u.load) * (1 - math.Exp(-passed.Seconds()/usageWindow.Seconds()))
	}
	u.at, u.cpu = max(now, 1), cpu
	return u.load
}

// cpuTime returns the CPU time that the process has used, or 0 if it is unavailable.
func cpuTime() time.Duration {
	var r syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &r); err != nil {
		return 0
	}
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// memoryInUse returns the memory that the Go runtime holds, which is what its soft limit covers.
func memoryInUse() uint64 {
	samples := []metrics.Sample{
		{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"},
	}
	metrics.Read(samples)
	return samples[0].Value.Uint64() - samples[1].Value.Uint64()
}

// resources describes the node for its page in the console.
func (n *node) resources() *activitypb.NodeResources {
	s, raft, counters := n.store.Metrics(), n.host.Metrics(), n.table.Counters()
	r := &activitypb.NodeResources{
		CpuLimitCores: n.cpu.load().limit, MemoryBytes: memoryInUse(),
		BlockCacheBytes: uint64(s.BlockCacheBytes), MemtableBytes: s.MemTableBytes,
		DiskBytes: n.diskTotal.Load(), DiskFreeBytes: n.diskFree.Load(), StoreBytes: s.DiskBytes,
		CompactionDebtBytes: s.CompactionDebt, ReadAmplification: uint32(s.ReadAmp),
		WriteStalled: s.WriteStalled, WriteStalls: s.WriteStalls,
		Compactions: s.Compactions, Flushes: s.Flushes, BackgroundErrors: s.BackgroundError,
		SnapshotsSending: uint64(max(raft.SnapshotsOut, 0)), SnapshotsSent: raft.SnapshotsSent,
		SnapshotsInstalled: raft.SnapshotsInstalled,
		ExpiredKeys:        counters.ExpiredKeys, ResolvedTransactions: counters.Resolved,
	}
	limit := []metrics.Sample{{Name: "/gc/gomemlimit:bytes"}}
	if metrics.Read(limit); limit[0].Value.Uint64() < math.MaxInt64 {
		r.MemoryLimitBytes = limit[0].Value.Uint64()
	}
	return r
}
