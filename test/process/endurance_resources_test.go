package process

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"sync"
	"syscall"
	"testing"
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
		resident, files, tables := 0, 0, 0
		for _, pid := range all {
			// A process that has just been killed counts as empty.
			var virtualPages, residentPages int
			statm, _ := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
			_, _ = fmt.Sscan(string(statm), &virtualPages, &residentPages)
			resident += residentPages * os.Getpagesize()
			ownTables, others := countOpenFiles(pid)
			tables, files = tables+ownTables, files+others
		}
		e.timeline.add(residentMetric, source, e.timeline.now(), float64(resident)/1e6/float64(len(all)))
		e.timeline.add(filesMetric, source, e.timeline.now(), float64(files)/float64(len(all)))
		if tables > 0 {
			e.timeline.add(tablesMetric, source, e.timeline.now(), float64(tables)/float64(len(all)))
		}
	}
}

// countOpenFiles counts the storage engine's tables apart, because their swings would hide a leak of
// other descriptors. A table that is deleted and still open is among the others: Linux appends
// " (deleted)" to its name.
func countOpenFiles(pid int) (tables, others int) {
	dir := fmt.Sprintf("/proc/%d/fd", pid)
	open, _ := os.ReadDir(dir)
	for _, fd := range open {
		if name, _ := os.Readlink(filepath.Join(dir, fd.Name())); filepath.Ext(name) == ".sst" {
			tables++
		}
	}
	return tables, len(open) - tables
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

func TestATableThatIsDeletedAndOpenCountsAsAnotherFile(t *testing.T) {
	quick(t)
	if runtime.GOOS != "linux" {
		t.Skip("SKIPPED without /proc")
	}
	table, err := os.Create(filepath.Join(t.TempDir(), "000001.sst"))
	if err != nil {
		t.Fatal(err)
	}
	defer table.Close()
	// Other tests open files in this process, so a child holds the table.
	child := exec.CommandContext(t.Context(), "sleep", "3600")
	child.Stdin = table
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = child.Wait() })
	live, _ := countOpenFiles(child.Process.Pid)
	if err := os.Remove(table.Name()); err != nil {
		t.Fatal(err)
	}
	if deleted, _ := countOpenFiles(child.Process.Pid); live != 1 || deleted != 0 {
		t.Errorf("counted %d tables, and %d after the deletion", live, deleted)
	}
}
