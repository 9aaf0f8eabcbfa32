package process

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"syscall"
	"time"
)

const (
	firstNode   = "first node"
	standbyNode = "standby node"
	// clientProcess is the test itself.
	clientProcess = "clients"
	// restartedNodes is the mean of the others. It depends on when each was last restarted, so it says
	// nothing about leaks.
	restartedNodes = "other nodes"
	// backupFiles grow for as long as the backup keeps history, which is days.
	backupFiles = "backup"
)

func mustLevelOff(source string) bool { return source != restartedNodes && source != backupFiles }

// startSampling records latencies and resources at regular intervals. stop may be called repeatedly.
func (e *endurance) startSampling() (stop func()) {
	ctx, cancel := context.WithCancel(e.t.Context())
	var samplers sync.WaitGroup
	every := func(interval time.Duration, sample func(context.Context)) {
		samplers.Go(func() {
			for tick := time.Tick(interval); ; {
				select {
				case <-ctx.Done():
					return
				case <-tick:
				}
				limited, cancel := context.WithTimeout(ctx, sampleInterval/2)
				sample(limited)
				cancel()
			}
		})
	}
	every(sampleInterval, func(context.Context) {
		e.timeline.sampleLatencies()
		e.sampleProcesses()
		e.sampleDisks()
	})
	profiled := map[string]*member{firstNode: e.primary.members[0], standbyNode: e.standby.members[0]}
	for source, m := range profiled {
		// A node gives profiles only to its own machine.
		web := e.httpClient(enduringAdmin, e.network.of(m.ID))
		every(3*sampleInterval, func(ctx context.Context) { e.sampleRuntime(ctx, web, source, m) })
	}
	every(3*sampleInterval, func(context.Context) {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		e.timeline.add(heapMetric, clientProcess, e.timeline.now(), float64(stats.HeapAlloc)/1e6)
		e.timeline.add(goroutineMetric, clientProcess, e.timeline.now(), float64(runtime.NumGoroutine()))
	})
	return func() { cancel(); samplers.Wait() }
}

func (e *endurance) sampleProcesses() {
	sources := map[*process]string{
		e.primary.Nodes[0]: firstNode, e.standby.Nodes[0]: standbyNode,
		e.agent: "backup agent", e.follower: "standby process",
	}
	for _, p := range e.primary.Nodes[1:] {
		sources[p] = restartedNodes
	}
	pids := map[string][]int{clientProcess: {os.Getpid()}}
	for p, pid := range e.running.all() {
		source := cmp.Or(sources[p], "load generators")
		pids[source] = append(pids[source], pid)
	}
	for source, all := range pids {
		resident, files := 0, 0
		for _, pid := range all {
			// A process that has just been killed counts as empty.
			var virtualPages, residentPages int
			statm, _ := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
			_, _ = fmt.Sscan(string(statm), &virtualPages, &residentPages)
			open, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
			resident, files = resident+residentPages*os.Getpagesize(), files+len(open)
		}
		e.timeline.add(residentMetric, source, e.timeline.now(), float64(resident)/1e6/float64(len(all)))
		e.timeline.add(filesMetric, source, e.timeline.now(), float64(files)/float64(len(all)))
	}
}

func (e *endurance) sampleDisks() {
	dirs := map[string][]string{backupFiles: {e.backup()}, standbyNode: {e.standby.Nodes[0].Data}}
	for _, p := range e.primary.Nodes {
		dirs["all five nodes"] = append(dirs["all five nodes"], p.Data)
	}
	for source, all := range dirs {
		const blockSize = 512 // of stat(2)
		var blocks int64
		for _, dir := range all {
			// Files disappear during the walk.
			_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
				var stat syscall.Stat_t
				if syscall.Lstat(path, &stat) == nil {
					blocks += stat.Blocks
				}
				return nil
			})
		}
		e.timeline.add(diskMetric, source, e.timeline.now(), float64(blocks*blockSize)/1e6)
	}
}

// sampleRuntime records a node's goroutines, and its heap just after a collection. It keeps the
// profiles from the middle and the end of the run, whose difference explains any growth.
func (e *endurance) sampleRuntime(ctx context.Context, web *http.Client, source string, m *member) {
	moment := "end"
	if e.timeline.now() <= *enduranceLength/2 {
		moment = "middle"
	}
	for _, kind := range []string{"goroutine", "heap"} {
		profile, err := fetch(ctx, web, "https://"+m.HTTP+"/debug/pprof/"+kind+"?gc=1")
		if err != nil {
			return // the node is in a fault, or runs a release that gives profiles only on loopback
		}
		name := fmt.Sprintf("machine-%d-%s-%s.pprof", m.ID, kind, moment)
		if err := os.WriteFile(filepath.Join(e.out, name), profile, 0o644); err != nil {
			e.t.Error(err)
		}
	}
	page, err := fetch(ctx, web, "https://"+m.HTTP+"/metrics")
	if err != nil {
		return
	}
	read := func(name string) float64 {
		value, err := metricOn(page, name)
		if err != nil {
			e.t.Errorf("the %s: %v", source, err)
		}
		return value
	}
	// The block cache is most of the heap. It has a limit, below which it empties and fills with each
	// compaction, by more than a leak would add.
	heap := read("go_memstats_heap_alloc_bytes") - read("flotilla_store_block_cache_bytes")
	e.timeline.add(heapMetric, source, e.timeline.now(), heap/1e6)
	e.timeline.add(goroutineMetric, source, e.timeline.now(), read("go_goroutines"))
}
