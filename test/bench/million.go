package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

const (
	// The load of the million section: puts per second on the used ranges, and on the dormant ones
	// during a failure.
	usedRanges, usedRate = 100, 1000
	dormantRate          = 20
	// millionStepLimit is how long any step may take.
	millionStepLimit = 10 * time.Minute
	// Go collects garbage at least this often, which is part of the cost of a large idle heap.
	forcedGCEvery = 2 * time.Minute

	loadsMetric = "flotilla_replica_loads_total"
)

// million is a cluster of three nodes whose ranges are nearly all dormant.
type million struct {
	*store
	keys    [][]byte
	client  *client.Client
	results *table
	driver  *testcluster.Node
	agent   *backupAgent // nil without the backup part
}

// millionSection measures the cost of stored ranges. -duration and -rate are those of
// the random puts, and -parts run in the order given.
func millionSection(b *bench) {
	ranges := cmp.Or(b.ranges, 1_000_000)
	m := &million{keys: loadtest.SplitKeys("user", ranges+1)}
	// The block cache and the loaded replicas would take as much as they are given, whatever the
	// number of ranges.
	flags := append(fixedRanges(), "--cache-size=64MiB", "--max-loaded-replicas=10000")
	m.store = b.newFlotilla(b.bin, "flotilla", flags...).withMemory(b.nodeMemory())
	m.KillOnCleanup()
	m.restore(m.dataset(fmt.Sprintf("million-%dx%d", ranges, b.valueSize), m.fabricate))
	m.results = b.table(fmt.Sprintf("%s ranges with one key each; one run.", count(ranges)),
		"measure", "result")
	m.timed("all nodes start: `status` is complete, s", func() {
		for _, n := range m.Nodes {
			n.Start()
		}
		m.until("a complete status", m.statusIsComplete)
	})
	m.awaitRollout()
	m.client = m.Open()
	var filling errgroup.Group
	if !slices.Contains(b.parts, "scan") { // which does the same
		filling.Go(m.fillRangeCache)
	}
	parts := map[string]func(){
		"backup": m.startBackup, "idle": m.measureIdle, "scan": m.measureScan,
		"failures": func() { m.measureFailures(true) }, "random": m.measureRandomPuts,
		"driver": func() { m.measureFailures(false) },
	}
	for _, name := range b.parts {
		if name != "backup" {
			b.must(filling.Wait())
		}
		if part := parts[name]; part != nil {
			part()
		}
	}
	if m.agent != nil {
		m.results.row("the backup agent: peak resident MiB", count(m.agent.peakMiB()))
		if m.agent.logged("the watch has ended") > 0 {
			b.Errorf("the backup has fallen behind")
		}
	}
}

func (m *million) startBackup() {
	m.agent = m.startAgent()
	m.timed("the first base backup, s", func() {
		m.until("a base backup", func() bool { return m.agent.logged("base backup is complete") > 0 })
	})
}

func (m *million) fabricate() {
	m.launch()
	if r := m.Flotilla("upgrade", "finalize"); r.Code != 0 {
		m.b.Fatalf("upgrade finalize: %s", r.Stderr)
	}
	m.awaitRollout()
	m.b.sleep(2 * time.Second) // each node learns the cluster version from its next report
	for _, n := range m.Nodes {
		n.Kill()
	}
	var writing errgroup.Group
	f := newFabrication(m.keys, m.b.valueSize)
	for _, n := range m.Nodes {
		writing.Go(func() error { return f.write(n.Data) })
	}
	m.b.must(writing.Wait())
}

func (m *million) usedKeys() (keys [][]byte) {
	for i := range usedRanges {
		keys = append(keys, m.keys[i*len(m.keys)/usedRanges])
	}
	return keys
}

// timed adds a row with the duration of f.
func (m *million) timed(name string, f func()) {
	began := time.Now()
	f()
	m.results.row(name, number(time.Since(began).Seconds()))
}

func (m *million) until(what string, done func() bool) {
	for began := time.Now(); !done(); m.b.sleep(250 * time.Millisecond) {
		if time.Since(began) > millionStepLimit {
			m.b.Fatalf("waited %v for %s", millionStepLimit, what)
		}
	}
}

// statusIsComplete reports whether the driver knows all ranges, and counts none as leaderless.
func (m *million) statusIsComplete() bool {
	var status struct{ Ranges, Leaderless int }
	if json.Unmarshal([]byte(m.Flotilla("status", "-o", "json").Stdout), &status) != nil ||
		status.Ranges <= len(m.keys) || status.Leaderless > 0 {
		return false
	}
	for _, n := range m.Nodes {
		if ranges, err := n.Metric("flotilla_placement_ranges"); err == nil && ranges > 0 {
			m.driver = n
			return true
		}
	}
	return false
}

func (m *million) measureIdle() {
	window := min(m.b.duration, forcedGCEvery)
	m.b.sleep(window / 4)
	profiled := m.profile("idle", 0, window)
	before, _ := m.Usage()
	m.b.sleep(window)
	after, _ := m.Usage()
	m.results.row("idle: CPU time of all nodes, % of a core",
		number(100*(after-before).Seconds()/window.Seconds()))
	profiled()
	defer m.startPuts(usedRate, m.usedKeys()).stop()
	m.b.sleep(window / 4)
	m.memoryRows("with the load")
}

func (m *million) memoryRows(when string) {
	m.until("a complete status", m.statusIsComplete)
	var others, driver int
	for _, n := range m.Nodes {
		_, bytes := (&testcluster.Cluster{T: m.b, Nodes: []*testcluster.Node{n}}).Usage()
		if n == m.driver {
			driver = bytes
		} else {
			others = max(others, bytes)
		}
	}
	m.results.row(when+": resident MB of a node; of the driver's",
		count(others/1e6)+"; "+count(driver/1e6))
}

func (m *million) measureScan() {
	defer m.startPuts(usedRate, m.usedKeys()).stop()
	before, rows := m.counter(loadsMetric), 0
	defer m.profile("scan", 0, 10*time.Second)()
	m.timed("a scan of all keys, s", func() {
		for _, err := range m.client.Scan(m.b.ctx, nil, nil) {
			m.b.must(err)
			rows++
		}
	})
	if rows != len(m.keys) {
		m.b.Errorf("the scan returned %d keys of %d", rows, len(m.keys))
	}
	m.results.row("the replicas that it loads", count(int(m.counter(loadsMetric)-before)))
}

// fillRangeCache reads enough keys for the client to look up all ranges. That loads none.
func (m *million) fillRangeCache() error {
	const readers, rangesPerLookup = 8, 64
	var reading errgroup.Group
	reading.SetLimit(readers)
	for keys := range slices.Chunk(m.keys, rangesPerLookup) {
		reading.Go(func() error {
			_, err := m.client.Get(m.b.ctx, keys[0])
			return err
		})
	}
	return reading.Wait()
}

// measureFailures kills the driver's node, and before that another if both is set.
func (m *million) measureFailures(both bool) {
	used, cold := m.startPuts(usedRate, m.usedKeys()), m.startPuts(dormantRate, m.keys)
	defer used.stop()
	defer cold.stop()
	waits := func(name string) {
		m.results.row(name+": the longest wait in used ranges; in dormant ones, ms",
			m.longest(used.take())+"; "+m.longest(cold.take()))
	}
	fail := func(name string, victim *testcluster.Node, meanwhile func()) {
		m.b.sleep(2 * time.Second)
		used.take()
		cold.take()
		victim.Kill()
		meanwhile()
		waits(name)
		began := time.Now()
		victim.Start()
		m.until("readiness", func() bool { return isReady(victim) })
		ready := time.Since(began)
		m.until("a rollout check", func() bool { return m.Flotilla("health", "--rollout").Code == 0 })
		m.results.row("its restart: ready; `health --rollout` passes, s",
			number(ready.Seconds())+"; "+number(time.Since(began).Seconds()))
	}
	if both {
		other := m.Nodes[(slices.Index(m.Nodes, m.driver)+1)%len(m.Nodes)]
		fail("a node is killed", other, func() { m.b.sleep(10 * time.Second) })
	}
	m.until("a complete status", m.statusIsComplete)
	old := m.driver
	fail("the next 10 s, in which all leaders report again", old, func() {
		m.timed("the driver is killed: `status` is complete, s", func() {
			m.until("a new driver", func() bool { return m.statusIsComplete() && m.driver != old })
		})
		waits("the driver is killed")
		m.b.sleep(10 * time.Second)
	})
}

func isReady(n *testcluster.Node) bool {
	resp, err := http.Get("http://" + n.HTTP + "/readyz")
	return err == nil && resp.Body.Close() == nil && resp.StatusCode == http.StatusOK
}

func (m *million) longest(r loadResult) string {
	for _, err := range r.errors[:min(len(r.errors), 1)] {
		m.b.Errorf("%d puts failed, the first with: %v", len(r.errors), err)
	}
	return number(r.quantile(1))
}

func (m *million) measureRandomPuts() {
	const samples = 4
	before, loads, started := m.cpuTimes(), m.counter(loadsMetric), m.counter(elections)
	random := m.startPuts(m.b.rate, m.keys)
	defer random.stop()
	for i := 1; i <= samples; i++ {
		profiled := m.profile("random", 0, min(m.b.duration/samples, 20*time.Second))
		m.b.sleep(m.b.duration / samples)
		profiled()
		m.memoryRows(fmt.Sprintf("random puts, after %v", m.b.duration*time.Duration(i)/samples))
	}
	r := random.take()
	m.results.row("random puts: per second; p50, p99 and longest wait in ms; errors",
		fmt.Sprintf("%d; %s, %s, %s; %d", m.b.rate, number(r.quantile(0.5)), number(r.quantile(0.99)),
			m.longest(r), len(r.errors)))
	perPut := func(total float64) string { return number(total / float64(len(r.latencies))) }
	var costs []string
	for i, after := range m.cpuTimes() {
		costs = append(costs, perPut(float64((after - before[i]).Microseconds())))
	}
	m.results.row("per random put: CPU time of all nodes; of the backup agent; of the client, µs",
		strings.Join(costs, "; "))
	m.results.row("per random put: replicas loaded; elections",
		perPut(m.counter(loadsMetric)-loads)+"; "+perPut(m.counter(elections)-started))
}

// cpuTimes returns the CPU time of the nodes, of the backup agent and of this process.
func (m *million) cpuTimes() (times [3]time.Duration) {
	times[0], _ = m.Usage()
	if m.agent != nil {
		times[1] = m.agent.cpu()
	}
	var own syscall.Rusage
	m.b.must(syscall.Getrusage(syscall.RUSAGE_SELF, &own))
	times[2] = time.Duration(own.Utime.Nano() + own.Stime.Nano())
	return times
}

// putLoop is an open loop of puts to random keys.
type putLoop struct {
	stop func()

	mu     sync.Mutex
	result loadResult
}

func (m *million) startPuts(rate int, keys [][]byte) *putLoop {
	ctx, cancel := context.WithCancel(m.b.ctx)
	var running sync.WaitGroup
	p := &putLoop{stop: func() { cancel(); running.Wait() }}
	m.b.Cleanup(p.stop)
	value, random := make([]byte, m.b.valueSize), rand.New(rand.NewPCG(uint64(rate), 1))
	put := func(key []byte, due time.Time) {
		limited, cancel := context.WithTimeout(m.b.ctx, loadTimeout)
		defer cancel()
		_, err := m.client.Put(limited, key, value)
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.result.latencies = append(p.result.latencies, time.Since(due)); err != nil {
			p.result.errors = append(p.result.errors, err)
		}
	}
	running.Go(func() {
		for due := time.Now(); ctx.Err() == nil; due = due.Add(time.Second / time.Duration(rate)) {
			time.Sleep(time.Until(due))
			key, at := keys[random.IntN(len(keys))], due
			running.Go(func() { put(key, at) })
		}
	})
	return p
}

// take returns the results since the last call.
func (p *putLoop) take() (r loadResult) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r, p.result = p.result, loadResult{}
	return r
}
