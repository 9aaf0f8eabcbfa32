package main

import (
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// A shared machine's speed drifts by much more than the differences that matter, even between two
// runs of a second. Stores are therefore compared in turns: while one runs, the nodes and the load
// tool of every other are stopped with SIGSTOP. All see the same drift, and each pays for its own
// background work. A stopped store's requests wait, so turns cannot measure latency.

const (
	turnLength = 100 * time.Millisecond
	sidecarCPU = "sidecar CPU"
)

// inTurnsFlags returns the flags that keep a store from taking its pauses for failed nodes.
func inTurnsFlags(isEtcd bool) []string {
	if isEtcd {
		return []string{"--election-timeout=3000"}
	}
	return []string{"--support-duration=3s"}
}

// tolerateTurns prepares a store that has not been started for measurements in turns.
func (s *store) tolerateTurns() *store {
	for _, n := range s.Nodes {
		n.Flags = append(n.Flags, inTurnsFlags(s.isEtcd)...)
	}
	return s
}

// freeze stops the store's processes. Only SIGCONT and SIGKILL affect them afterwards.
func (s *store) freeze() {
	testcluster.Pause(s.processes()...)
	s.postgres.signal(syscall.SIGSTOP)
}

func (s *store) thaw() {
	for _, p := range s.processes() {
		p.Signal(syscall.SIGCONT)
	}
	s.postgres.signal(syscall.SIGCONT)
}

// processes returns the running nodes, and whatever else counts as the store's own work.
func (s *store) processes() []*testcluster.Node {
	return slices.DeleteFunc(slices.Concat(s.Nodes, s.sidecars),
		func(n *testcluster.Node) bool { return n.Cmd == nil })
}

// runner is a store's part in one period of turns.
type runner struct {
	*store
	job      *job
	ran      time.Duration
	before   [2]time.Duration // see cpu
	counts   []float64        // of store.counted, at the start
	profiled func()
}

func (s *store) readCounts() (counts []float64) {
	for _, metric := range s.counted {
		counts = append(counts, s.counter(metric))
	}
	return counts
}

// cpu returns the CPU time of the nodes, and that of the sidecars.
func (s *store) cpu() (times [2]time.Duration) {
	for i, nodes := range [][]*testcluster.Node{s.Nodes, s.sidecars} {
		times[i], _ = (&testcluster.Cluster{T: s.b, Nodes: nodes}).Usage()
	}
	times[0] += s.postgres.cpu()
	return times
}

// inTurns runs a workload on every store for d of its own time, and adds one result to each
// series. It leaves the stores frozen.
func inTurns(stores []*store, into []series, load string, d time.Duration, flags ...string) {
	var runners []*runner
	for _, s := range stores {
		s.thaw()
		counts := s.readCounts()
		s.freeze()
		runners = append(runners, &runner{store: s, before: s.cpu(), counts: counts})
	}
	turns := max(int(d/turnLength), 1)
	for turn := range turns {
		for i, r := range runners {
			began := time.Now()
			if r.thaw(); turn == 0 {
				r.profiled = r.profile(load, 0, d*time.Duration(len(stores))*4/5)
				args := slices.Concat(r.workload(load), flags,
					[]string{"--duration", "24h", "--report-every", "24h", "--timeout", "1m"})
				if r.awaitsTool {
					r.job = r.start(append(args, "--announce")...)
					r.job.skipTo("begin")
					began, r.before = time.Now(), r.cpu()
				} else {
					r.job = r.start(args...)
				}
			}
			r.signal(syscall.SIGCONT)
			r.b.sleep(turnLength)
			if turn < turns-1 {
				r.signal(syscall.SIGSTOP)
				r.freeze()
				r.ran += time.Since(began)
				continue
			}
			r.ran += time.Since(began)
			r.finish(into[i], load)
		}
	}
}

func (r *runner) signal(s syscall.Signal) { r.b.must(r.job.cmd.Process.Signal(s)) }

// finish stops the load tool and the store, and records their result.
func (r *runner) finish(into series, load string) {
	cpu := r.cpu()
	r.job.interrupt()
	var result loadtest.Result
	r.job.skipTo("result")
	r.job.decode(&result)
	for r.job.lines.Scan() {
	}
	_ = r.job.cmd.Wait() // an interrupted tool exits with an error
	counts := r.readCounts()
	r.profiled()
	r.freeze()
	total := result.Total
	reads := []string{"get", loadtest.MultiGetWorkload, loadtest.ScanWorkload}
	if total.Count == 0 || slices.Contains(reads, load) && total.Missing > 0 ||
		result.Bank != nil && (result.Bank.Wrong != "" || result.Bank.Snapshots == 0) ||
		result.Tree != nil && result.Tree.Wrong != "" {
		r.b.Fatalf("%s, %s: no operation completed, or the data is wrong: %d reads lacked rows; errors: %v\n%s", r.name, load,
			total.Missing, result.ErrorExamples, &r.job.stderr)
	}
	rate := float64(total.Count) / r.ran.Seconds()
	micros := func(i int) float64 {
		return float64((cpu[i] - r.before[i]).Microseconds()) / float64(total.Count)
	}
	errors := total.Errors - total.ErrorKinds["interrupted"]
	r.b.Logf("%s, %s in turns: %s ops/s, %s µs/op, %d errors", r.name, load, number(rate), number(micros(0)), errors)
	for i, metric := range r.counted {
		into.add(metric, (counts[i]-r.counts[i])/float64(total.Count))
	}
	into.add(throughput, rate)
	into.add(serverCPU, micros(0))
	into.add(sidecarCPU, micros(1))
	into.add(failures, float64(errors))
}

// measureInTurns measures stores for -runs periods of -duration. It discards a shorter first
// period, in which caches and memtables are still growing.
func (b *bench) measureInTurns(stores []*store, load string, flags ...string) []series {
	var discarded, kept []series
	for range stores {
		discarded, kept = append(discarded, series{}), append(kept, series{})
	}
	inTurns(stores, discarded, load, b.duration/2, flags...)
	for range b.runs {
		inTurns(stores, kept, load, b.duration, flags...)
	}
	return kept
}

func (b *bench) compareInTurns(stores [2]*store, load string, flags ...string) comparison {
	return comparison(b.measureInTurns(stores[:], load, flags...))
}

// addLatency runs a workload on each frozen store alone, and adds its percentiles.
func (b *bench) addLatency(c []series, stores []*store, load string, flags ...string) {
	for i, s := range stores {
		alone := series{}
		s.thaw()
		s.measure(alone, load, b.duration, flags...)
		s.freeze()
		c[i][p50], c[i][p99] = alone[p50], alone[p99]
		c[i].add(failures, alone[failures][0])
	}
}

// alternate measures each row -runs times with each of two builds, while the other is frozen.
// Unlike turns, whole runs can measure latency. The build that goes first alternates.
//
// Each run starts new stores. What a store keeps by chance, such as its splits and leaders, affects
// all of its runs alike, so a confidence interval over those would be too narrow.
func (b *bench) alternate(rows int, start func(build int) *store, measure func(row, build int)) {
	for run := range b.runs {
		b.Logf("run %d of %d", run+1, b.runs)
		kept, order := len(b.cleanups), []int{run % 2, 1 - run%2}
		var stores [2]*store
		for _, i := range order {
			stores[i] = start(i)
		}
		for row := range rows {
			for _, i := range order {
				stores[1-i].freeze()
				stores[i].thaw()
				measure(row, i)
			}
		}
		b.cleanUpAfter(kept)
	}
}

// periods describes the measurements of compareInTurns.
func (b *bench) periods() string {
	return fmt.Sprintf("in turns, %s of %v for each", b.repeats(), b.duration)
}
