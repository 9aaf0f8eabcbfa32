package main

import (
	"cmp"
	"fmt"
	"math/bits"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

const (
	// baseVerified is what the agent logs once a base backup needs no more work.
	baseVerified = "the base backup is verified"
	baseTimeout  = 30 * time.Minute
	// logWarmup covers one log file.
	logWarmup = 2500 * time.Millisecond
	// recoverySample is the time between two samples of the recovery point.
	recoverySample = 25 * time.Millisecond
	// runsPerTurn is the number of runs before a base backup, and after it.
	runsPerTurn = 3
)

var peakMemory = regexp.MustCompile(`VmHWM:\s*(\d+) kB`)

func backup(b *bench) {
	for _, name := range orDefault(b.parts, "base", "throughput", "recovery", "idle") {
		if measure := backupParts()[name]; measure != nil { // or it belongs to another section
			measure(b)
		}
	}
}

func backupParts() map[string]func(*bench) {
	return map[string]func(*bench){
		"base": (*bench).backupBase, "throughput": (*bench).backupThroughput,
		"recovery": (*bench).backupRecoveryPoint, "idle": (*bench).backupIdle,
	}
}

func (o *options) setParts(list string) error {
	o.parts = split(list)
	for _, name := range o.parts {
		others := []string{
			"requests", "neighbors", "failures", "random", "loads", "reads", "writer", "distant",
			"backup", "scan", "driver",
		}
		if backupParts()[name] == nil && !slices.Contains(others, name) {
			return fmt.Errorf("%q is not base, throughput, recovery, idle, %s", name, strings.Join(others, ", "))
		}
	}
	return nil
}

// backupAgent is a flotilla backup run process with an encrypted backup in a directory.
type backupAgent struct {
	testcluster.Node
	b   *bench
	dir string
}

// startAgent creates a backup and starts its agent, which begins with a base backup.
func (s *store) startAgent(flags ...string) *backupAgent {
	dir := s.b.TempDir()
	a := &backupAgent{b: s.b, dir: filepath.Join(dir, "backup")}
	where := []string{"--backup", a.dir, "--backup-key", filepath.Join(dir, "key")}
	if r := s.Flotilla(append([]string{"backup", "init"}, where...)...); r.Code != 0 {
		s.b.Fatalf("backup init: %s", r.Stderr)
	}
	a.Node = testcluster.Node{
		T: s.b, Executable: s.Binary("flotilla"), LogPath: filepath.Join(dir, "log"),
		Flags: append([]string{"backup", "run", "--endpoints", strings.Join(s.endpoints, ",")}, where...),
	}
	a.Flags = append(a.Flags, flags...)
	a.Start()
	s.b.Cleanup(func() {
		if a.Kill(); s.b.failed {
			a.ShowLog()
		}
	})
	return a
}

func (a *backupAgent) discard() {
	a.Kill()
	_ = os.RemoveAll(a.dir)
}

func (a *backupAgent) logged(text string) int {
	log, err := os.ReadFile(a.LogPath)
	a.b.must(err)
	return strings.Count(string(log), text)
}

func (a *backupAgent) cpu() time.Duration {
	cpu, _ := (&testcluster.Cluster{T: a.b, Nodes: []*testcluster.Node{&a.Node}}).Usage()
	return cpu
}

// peakMiB returns the highest resident memory of the process so far.
func (a *backupAgent) peakMiB() int {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", a.Cmd.Process.Pid))
	a.b.must(err)
	match := peakMemory.FindSubmatch(status)
	if match == nil {
		a.b.Fatal("the agent has exited")
	}
	kib, _ := strconv.Atoi(string(match[1]))
	return kib >> 10
}

// objects returns the objects in one directory of every timeline, oldest first.
func (a *backupAgent) objects(dir string) (names []format.Name) {
	paths, err := filepath.Glob(filepath.Join(a.dir, "*", dir, "*"))
	a.b.must(err)
	for _, path := range paths {
		if name, ok := format.ParseName(strings.TrimPrefix(path, a.dir+"/")); ok {
			names = append(names, name)
		}
	}
	return names
}

// sampleRecoveryPoint samples, for d, how many seconds of writes the target lacks.
func (a *backupAgent) sampleRecoveryPoint(d time.Duration) (seconds []float64) {
	for end := time.Now().Add(d); time.Now().Before(end); a.b.sleep(recoverySample) {
		logs := a.objects("log")
		newest := time.UnixMilli(logs[len(logs)-1].To.Wall())
		seconds = append(seconds, time.Since(newest).Seconds())
	}
	return seconds
}

// backupBase measures latency at a fixed rate without an agent, during a base backup, and after it.
func (b *bench) backupBase() {
	s := b.startSplit(b.bin, defaultRanges, fixedRanges()...)
	s.prepare("ycsb-a")
	s.awaitIdle()
	load := func(into series, d time.Duration) {
		s.run(into, phase{"ycsb-a", "ycsb-a", d / 10, d}, "--rate", fmt.Sprint(b.rate))
	}
	without, during, after := series{}, series{}, series{}
	var took time.Duration
	var peak int
	for range b.runs { // in turns, because the machine's speed drifts during a base backup
		for range runsPerTurn {
			load(without, b.duration/2)
		}
		began, a := time.Now(), s.startAgent()
		for done := false; !done; done = a.logged(baseVerified) > 0 {
			if load(during, b.duration/2); time.Since(began) > baseTimeout {
				b.Fatalf("no base backup within %v", baseTimeout)
			}
		}
		took = max(took, time.Since(began))
		for range runsPerTurn {
			load(after, b.duration/2)
		}
		peak = max(peak, a.peakMiB())
		a.discard()
		if r := s.Flotilla("backup", "stop"); r.Code != 0 {
			b.Fatalf("backup stop: %s", r.Stderr)
		}
	}
	t := b.table(fmt.Sprintf("%s; ycsb-a at %s ops/s, in runs of %v; %d base backups. Each, with its verification, took up to %s s, and the agent's peak memory was %s MiB.",
		b.dataset(), count(b.rate), b.duration/2, b.runs, number(took.Seconds()), count(peak)),
		"agent", "runs", "p50 ms", "p99 ms, median / worst", "median p99 ratio", "errors")
	for i, m := range []series{without, during, after} {
		t.row([]string{"none", "base backup", "log only"}[i], count(len(m[p99])), m.median(p50),
			m.medianAndWorst(p99), number(median(m[p99])/median(without[p99])), m.sum(failures))
	}
	s.discard()
}

// backupThroughput compares two clusters, of which the first has an agent.
func (b *bench) backupThroughput() {
	var stores [2]*store
	for i := range stores {
		flags := append(fixedRanges(), inTurnsFlags(false)...)
		stores[i] = b.startSplit(b.bin, defaultRanges, flags...)
	}
	stores[0].name = "with an agent"
	a := stores[0].startAgent()
	a.AwaitLog(baseVerified, baseTimeout)
	stores[0].sidecars = []*testcluster.Node{&a.Node}
	c := b.compareInTurns(stores, "put", b.concurrency()...)
	b.table(fmt.Sprintf("With / without an agent on the same cores. Puts of %s bytes from %s clients; %s, with %s.",
		count(b.valueSize), b.concurrency()[1], b.periods(), b.interval()),
		"puts/s", "ratio", "server CPU µs/op", "agent CPU µs/op", "agent's peak MiB", "errors",
	).row(c.medians(throughput), c.ratioWithInterval(throughput), c.medians(serverCPU),
		c[0].median(sidecarCPU), count(a.peakMiB()), c.failures())
	a.discard()
	for _, s := range stores {
		s.discard()
	}
}

// backupRecoveryPoint samples the age of the log's end under a saturating load of puts.
func (b *bench) backupRecoveryPoint() {
	s := b.startSplit(b.bin, defaultRanges, fixedRanges()...)
	a := s.startAgent()
	a.AwaitLog(baseVerified, baseTimeout)
	healthy := 15 * b.duration // long enough to show an agent that falls behind
	t := b.table(fmt.Sprintf("Recovery point: seconds from the end of the stored log to the present, sampled every %v during puts from %s clients. After %v, each node fails once.",
		recoverySample, b.concurrency()[1], healthy), "fault", "samples", "p50", "p99", "worst")
	load := s.start(append([]string{"run", "put", "--duration=1h", "--timeout=1m"}, b.concurrency()...)...)
	b.sleep(logWarmup)
	row := func(fault string, seconds []float64) {
		slices.Sort(seconds)
		at := func(percent int) string { return number(seconds[(len(seconds)-1)*percent/100]) }
		t.row(fault, count(len(seconds)), at(50), at(99), at(100))
	}
	row("none", a.sampleRecoveryPoint(healthy))
	for i, n := range s.Nodes {
		s.start("spread").wait()
		fault, signal := "SIGKILL", syscall.SIGKILL
		if i == len(s.Nodes)-1 {
			fault, signal = "SIGSTOP", syscall.SIGSTOP
		}
		n.Signal(signal)
		row(fmt.Sprintf("%s of n%d", fault, n.ID), a.sampleRecoveryPoint(2*b.duration))
		n.Kill()
		if i < len(s.Nodes)-1 {
			n.Start()
			s.AwaitHealthy(healthTimeout)
		}
	}
	_ = load.cmd.Process.Kill() // its result is not needed, and would lack the restarted nodes
	b.Logf("the agent caught up by export %d times; its peak memory was %s MiB", a.logged("caught up"), count(a.peakMiB()))
	a.discard()
	s.discard()
}

// backupIdle measures what an agent adds to the CPU time of a cluster with many idle keyspaces.
func (b *bench) backupIdle() {
	const windows = 3
	// By default, a window is as long as the time between two polls of 10,000 idle ranges.
	keyspaces, window := cmp.Or(b.ranges, 10_000), b.duration*5/2
	s := b.startFlotilla(b.bin, "flotilla", fixedRanges()...)
	s.createKeyspaces(keyspaces)
	// The placement driver would go on transferring the new leaders for minutes.
	if r := s.Flotilla("placement", "pause"); r.Code != 0 {
		b.Fatalf("placement pause: %s", r.Stderr)
	}
	percent := func(cpu time.Duration) float64 { return 100 * cpu.Seconds() / window.Seconds() }
	// A node's periodic garbage collection adds several percent to the window that it falls in.
	quietest := func() float64 {
		var used []time.Duration
		for range windows {
			before, _ := s.Usage()
			b.sleep(window)
			after, _ := s.Usage()
			used = append(used, after-before)
		}
		return percent(slices.Min(used))
	}
	a := s.startAgent()
	a.AwaitLog(baseVerified, baseTimeout)
	b.sleep(b.duration)
	before, objects := a.cpu(), len(a.objects("*"))
	with := quietest()
	agent, uploaded := percent(a.cpu()-before)/windows, len(a.objects("*"))-objects
	awake, peak := s.counter("flotilla_raft_groups_awake"), count(a.peakMiB())
	// The baseline comes last, so that any remaining background work counts against the agent.
	a.discard()
	without := quietest()
	b.table(fmt.Sprintf("%s idle keyspaces; %% of one core. For the nodes, the quietest of %d windows of %v; for the agent, their mean.", count(keyspaces), windows, window),
		"three nodes, no agent", "three nodes", "agent", "added", "Raft groups not quiescent",
		"objects uploaded", "agent's peak MiB",
	).row(number(without), number(with), number(agent), number(with+agent-without),
		count(int(awake)), count(uploaded), peak)
	s.discard()
}

// createKeyspaces creates n keyspaces. Each splits the range of its predecessor, and a range does
// one split at a time, so it creates them in the order of a bisection.
func (s *store) createKeyspaces(n int) {
	c := s.Open()
	defer c.Close() //nolint:errcheck // nothing is in flight
	settings := keyspace.Encode(&metapb.KeyspaceSettings{QuotaBytes: new(int64(1 << 30))})
	for step := 1 << bits.Len(uint(n)); step > 0; step /= 2 {
		var group errgroup.Group
		group.SetLimit(256)
		for i := step; i <= n; i += 2 * step {
			request := &kv.Request{
				Verb: kv.VerbRun, Flags: kv.FlagCreate, Value: settings,
				Key: kv.KeyspaceHead(fmt.Sprintf("k%06d", i)),
			}
			group.Go(func() error {
				_, err := keyspaces.Call(s.b.ctx, c, request, &metapb.KeyspaceSettings{})
				return err
			})
		}
		s.b.must(group.Wait())
	}
}
