package main

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	// sizeDiskFactor covers three replicas, a backup, and space that has not been reclaimed yet.
	sizeDiskFactor = 6
	// The steps whose copied bytes have a minimum.
	stepRestart, stepOutage = "restart all nodes in turn", "catch up after the outage"
	stepAdd, stepReplace    = "add a node", "replace a node"
)

func needsDiskForSize(b *bench) {
	if !(b.gigabytes >= 0.001) {
		b.Fatal("-gb must be at least 0.001")
	}
	usage, err := vfs.Default.GetDiskUsage(b.TempDir())
	b.must(err)
	if free := float64(usage.AvailBytes) / 1e9; free < sizeDiskFactor*b.gigabytes {
		b.Fatalf("%.0f GB of disk space are needed, but %.0f are free: free some, or lower -gb", sizeDiskFactor*b.gigabytes, free)
	}
}

// sizeRun is a cluster with real data, on which routine operations are measured.
type sizeRun struct {
	*store
	client *client.Client
	load   *verifiedLoad
	table  *table
	// What the processes that have ended had copied, and their peak memory in the current step.
	copiedBefore, peak float64
	idle               time.Duration      // of the current step, after its work had ended
	overhead           map[string]float64 // copied bytes divided by the minimum, by step
}

func sizeSection(b *bench) { b.measureSize() }

func (b *bench) measureSize() *sizeRun {
	records := int(b.gigabytes * 1e9 / meanSizeValue)
	r := &sizeRun{store: b.newFlotilla(b.bin, "flotilla"), overhead: map[string]float64{}}
	limit, limitedBy := r.memoryLimiter()
	for _, n := range r.Nodes {
		limit(n)
	}
	r.launch()
	r.client = r.Open()
	r.load = &verifiedLoad{client: r.Open(), versions: make([]atomic.Uint32, records/2)}
	r.table = b.table(fmt.Sprintf("%v GB of incompressible values of 1 to 4 KB, nodes with %d MiB (%s), and %d puts and verified gets per second; one run. Memory is the highest peak of any node, and disk the sum over all nodes.", b.gigabytes, b.nodeMemory()>>20, limitedBy, b.rate),
		"step", "seconds", "copied MB", "minimum MB", "p99 ms", "max ms", "errors", "memory MiB", "disk GB")
	r.step("load", func() { b.must(loadRecords(b.ctx, r.client, records)) })
	r.awaitIdle()

	ctx, cancel := context.WithCancel(b.ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	running.Go(func() { r.load.run(ctx, b.rate) })
	r.step("no change", func() { b.sleep(b.duration / 4) })
	r.copyStep(stepRestart, r.restartAll)
	before := r.load.written.Load()
	r.step("a node is down", func() {
		r.retire(r.Nodes[2]).Kill()
		b.sleep(b.duration)
	})
	r.copyStep(stepOutage, func() int64 { return r.rejoin(r.Nodes[2], before) })
	n := r.Add(b.nodeFlags...)
	limit(n)
	r.copyStep(stepAdd, func() int64 { return r.addNode(n) })
	r.copyStep(stepReplace, r.replaceNode)
	dir := b.TempDir()
	r.step("back up", func() {
		where := []string{"--backup", filepath.Join(dir, "backup"), "--backup-key", filepath.Join(dir, "key")}
		r.command(append([]string{"backup", "init"}, where...)...)
		r.command(append([]string{"backup", "run", "--once", "--rate", "0"}, where...)...)
	})
	r.command("backup", "stop")
	b.must(os.RemoveAll(dir))
	full := r.diskBytes(".sst")
	r.step("delete half", func() { r.command("kv", "del", "--start", string(sizeKey(records/2)), "--to-end") })
	r.step("scan the rest", func() { b.must(r.load.scan(b.ctx)) })
	r.reclaim(full)
	return r
}

// memoryLimiter returns a function that limits a node's memory. Only a cgroup also limits the page
// cache, and kills a node that uses too much, but it needs privileges.
func (r *sizeRun) memoryLimiter() (limit func(*testcluster.Node), method string) {
	b := r.b
	parent, err := testcluster.OwnCgroup(b, "memory")
	if err != nil {
		return func(n *testcluster.Node) {
			n.Env = append(n.Env, fmt.Sprint("GOMEMLIMIT=", b.nodeMemory()))
		}, "GOMEMLIMIT only, for lack of a cgroup"
	}
	return func(n *testcluster.Node) {
		b.mustControl(parent.Confine(b, n).LimitMemory(int(b.nodeMemory())))
	}, "in cgroups"
}

// reclaim waits until the nodes have freed most of the deleted half of their tables.
func (r *sizeRun) reclaim(full float64) {
	deleted := clusterSize * r.b.gigabytes * 1e9 / 2
	deadline := time.Now().Add(3*defaults.GCWindow + time.Duration(deleted/1e7)*time.Second)
	await := func(share float64) {
		for ; full-r.diskBytes(".sst") < share*deleted; r.b.sleep(time.Second) {
			if full = max(full, r.diskBytes(".sst")); time.Now().After(deadline) {
				r.b.Fatal("the deleted data is still on the disks after three times the default GC window")
			}
		}
	}
	r.step("wait for the GC window", func() { await(0.1) })
	r.step("reclaim 80% of the deleted space", func() { await(0.8) })
}

func (r *sizeRun) step(name string, run func()) {
	r.copyStep(name, func() int64 { run(); return 0 })
}

// copyStep measures run, which returns the fewest bytes that the nodes had to copy.
func (r *sizeRun) copyStep(name string, run func() (minimum int64)) {
	defer r.profile(name, 2*time.Second, 5*time.Second)()
	for _, n := range r.running() {
		_ = os.WriteFile(procPath(n, "clear_refs"), []byte("5"), 0) // resets the peak, on Linux
	}
	r.peak, r.idle = 0, 0
	before, start := r.copied(), time.Now()
	minimum := float64(run())
	took, result, copied := time.Since(start)-r.idle, r.load.take(), r.copied()-before
	for _, n := range r.running() {
		r.peak = max(r.peak, peakResident(n))
	}
	resting := int(r.idle.Seconds() * float64(r.b.rate)) // these would flatter the percentile
	result.latencies = result.latencies[:max(0, len(result.latencies)-resting)]
	r.overhead[name] = copied / minimum
	r.table.row(name, number(took.Seconds()), number(copied/1e6), number(minimum/1e6),
		number(result.quantile(0.99)), number(result.quantile(1)), count(len(result.errors)),
		number(r.peak/(1<<20)), number(r.diskBytes("")/1e9))
	if len(result.errors) > 0 {
		r.b.Errorf("%s: %d errors, first: %v", name, len(result.errors), result.errors[0])
	}
}

func (r *sizeRun) running() []*testcluster.Node {
	return slices.DeleteFunc(slices.Clone(r.Nodes),
		func(n *testcluster.Node) bool { return n.Cmd == nil })
}

func (r *sizeRun) command(args ...string) {
	r.b.startJob(r.Binary("flotilla"), append(args, "--endpoints", strings.Join(r.endpoints, ","))...).wait()
}

// copied returns the bytes of snapshots and old log entries sent so far. It fails if a node has
// died.
func (r *sizeRun) copied() float64 {
	sum := r.copiedBefore
	for _, n := range r.running() {
		sum += r.copiedBy(n)
	}
	return sum
}

func (r *sizeRun) copiedBy(n *testcluster.Node) float64 {
	snapshots, err := n.Metric("flotilla_snapshot_sent_bytes_total")
	r.b.must(err)
	entries, _ := n.Metric("flotilla_raft_catch_up_sent_bytes_total")
	return snapshots + entries
}

// retire saves the counters of a node that is about to stop.
func (r *sizeRun) retire(n *testcluster.Node) *testcluster.Node {
	r.copiedBefore, r.peak = r.copiedBefore+r.copiedBy(n), max(r.peak, peakResident(n))
	return n
}

// rejoin starts a node that stopped when the load had written so many bytes, and waits until it has
// caught up. It returns the bytes that it missed.
func (r *sizeRun) rejoin(n *testcluster.Node, written int64) (missed int64) {
	n.Start()
	wait.NoError(r.b, "the node to serve", func() error {
		_, err := n.Metric(elections)
		return err
	})
	missed = r.load.written.Load() - written
	r.command("health", "--wait", "24h", "--rollout")
	return missed
}

func (r *sizeRun) restartAll() (missed int64) {
	for _, n := range r.Nodes {
		written := r.load.written.Load()
		r.b.must(r.retire(n).Stop())
		missed += r.rejoin(n, written)
	}
	return missed
}

func (r *sizeRun) addNode(n *testcluster.Node) int64 {
	r.b.Cleanup(n.Kill) // before its directory is removed
	n.Start()
	return r.awaitRest(n.ID)
}

// replaceNode gives the last node an empty disk. The minimum is what the new node holds in the end.
func (r *sizeRun) replaceNode() int64 {
	n := r.Nodes[len(r.Nodes)-1]
	r.retire(n).Kill()
	r.b.must(os.RemoveAll(n.Data))
	n.Start()
	return r.awaitRest(n.ID + 1)
}

// awaitRest waits until a new node has replicas and none have moved for a while, and returns its
// bytes. The quiet period is longer than a range's cooldown.
func (r *sizeRun) awaitRest(id int) int64 {
	const quietPeriod = 12 * time.Second
	for since, copied := time.Now(), 0.0; ; r.b.sleep(time.Second / 2) {
		report, err := health.Fetch(r.b.ctx, r.client, false)
		if err != nil || len(report.Nodes) < id || report.Nodes[id-1].Replicas == 0 ||
			report.UnderReplicated > 0 {
			since = time.Now()
		} else if now := r.counter("flotilla_snapshot_sent_bytes_total"); now != copied {
			since, copied = time.Now(), now
		} else if idle := time.Since(since); idle >= quietPeriod {
			r.idle = idle
			return int64(report.Nodes[id-1].ReplicaBytes)
		}
	}
}

// diskBytes returns the size of all nodes' files whose names have a suffix.
func (r *sizeRun) diskBytes(suffix string) (sum float64) {
	for _, n := range r.Nodes {
		_ = filepath.Walk(n.Data, func(_ string, info fs.FileInfo, err error) error {
			if err == nil && strings.HasSuffix(info.Name(), suffix) { // files disappear meanwhile
				sum += float64(info.Size())
			}
			return nil
		})
	}
	return sum
}

func procPath(n *testcluster.Node, file string) string {
	return fmt.Sprintf("/proc/%d/%s", n.Cmd.Process.Pid, file)
}

// peakResident returns a node's peak resident bytes, or 0 on a system other than Linux.
func peakResident(n *testcluster.Node) float64 {
	status, _ := os.ReadFile(procPath(n, "status"))
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	var kib float64
	_, _ = fmt.Sscan(rest, &kib)
	return kib * 1024
}
