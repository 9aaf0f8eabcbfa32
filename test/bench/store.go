package main

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	clusterSize   = 3
	defaultRanges = 48
	// bankHot is the bank workload with one account in half of the transfers.
	bankHot = "bank-hot"
	// thisBuild is the name of the Flotilla cluster under test.
	thisBuild = "Flotilla"
	elections = "flotilla_elections_started_total"
)

// store is a cluster of Flotilla, etcd or PostgreSQL.
type store struct {
	testcluster.Cluster
	b         *bench
	name      string
	isEtcd    bool
	records   int
	addresses []string // all addresses that the first three nodes listen on
	protocol  string   // the --store flag of flotilla-loadtest
	endpoints []string // client addresses for that protocol
	loadFlags []string // more flags of flotilla-loadtest
	counted   []string // the metrics that inTurns divides by the operations
	// sidecars are other processes that take turns with the nodes.
	sidecars []*testcluster.Node
	// tool is a command to run in place of flotilla-loadtest.
	tool []string
	// awaitsTool keeps the load tool's start, which opens the connections, out of the turns.
	awaitsTool bool
	postgres   postgresCluster // in place of Nodes
	// adminWeb fetches profiles if the nodes have TLS.
	adminWeb *http.Client
}

// newFlotilla configures three nodes from the binaries in bin, for clients of the given protocol.
func (b *bench) newFlotilla(bin, protocol string, flags ...string) *store {
	return b.newFlotillaOf(clusterSize, bin, protocol, flags...)
}

func (b *bench) newFlotillaOf(nodes int, bin, protocol string, flags ...string) *store {
	s := &store{b: b, name: thisBuild, records: b.records, protocol: protocol}
	s.Cluster = testcluster.Cluster{T: b, Bin: bin}
	for range nodes {
		n := s.Add(slices.Concat(flags, b.nodeFlags)...)
		s.addresses = append(s.addresses, n.Listen, n.HTTP)
	}
	if s.endpoints = s.Endpoints(); protocol == "etcd" {
		s.endpoints = s.addPorts("--etcd")
	}
	return s
}

// addPorts gives each node a free address as the value of a flag, and returns those.
func (s *store) addPorts(flag string) []string {
	addresses := testport.Draw(s.b, len(s.Nodes))
	for i, n := range s.Nodes {
		n.Flags = append(n.Flags, flag, addresses[i])
	}
	return addresses
}

func (b *bench) startFlotilla(bin, protocol string, flags ...string) *store {
	s := b.newFlotilla(bin, protocol, flags...)
	s.launch()
	return s
}

// launch starts the nodes and waits until they serve.
func (s *store) launch() {
	if !s.isEtcd {
		s.StartAll()
		return
	}
	s.KillOnCleanup()
	for _, n := range s.Nodes {
		n.Start()
	}
	s.putHello()
}

func (s *store) kill() {
	for _, n := range s.Nodes {
		n.Kill()
	}
}

// discard kills the nodes and frees their disk space.
func (s *store) discard() {
	s.kill()
	s.postgres.discard()
	for _, n := range s.Nodes {
		_ = os.RemoveAll(n.Data)
	}
}

// awaitIdle waits until background work such as compaction has ended, but for two minutes at most.
func (s *store) awaitIdle() {
	const window, limit = 500 * time.Millisecond, 2 * time.Minute
	for range limit / window {
		before, _ := s.Usage()
		s.b.sleep(window)
		if after, _ := s.Usage(); after-before < window/4 {
			return
		}
	}
	s.b.Logf("%s is still busy after %v without load", s.name, limit)
}

// counter returns the sum of a metric over Flotilla's nodes.
func (s *store) counter(metric string) (sum float64) {
	for _, n := range s.Nodes {
		value, err := n.Metric(metric)
		s.b.must(err)
		sum += value
	}
	return sum
}

// startSplit starts three nodes with the given number of ranges and evenly spread leaders.
func (b *bench) startSplit(bin string, ranges int, flags ...string) *store {
	s := b.startFlotilla(bin, "flotilla", flags...)
	s.presplit(ranges)
	return s
}

func (s *store) presplit(ranges int) {
	s.start("presplit", "--ranges", fmt.Sprint(ranges), "--spread").wait()
}

// fixedRanges returns node flags that disable merges and load-based splits.
func fixedRanges() []string {
	return []string{"--merge-below=0", "--load-split-ops=-1", "--load-split-cpu=-1s"}
}

// newEtcd configures three etcd members with default settings, except that it raises the backend
// quota for long runs.
func (b *bench) newEtcd() *store {
	s := &store{b: b, name: b.etcdVersion(), isEtcd: true, records: b.records, protocol: "etcd"}
	s.Cluster = testcluster.Cluster{T: b, Bin: b.bin}
	s.endpoints = testport.Draw(b, clusterSize)
	peers := testport.Draw(b, clusterSize)
	s.addresses = slices.Concat(s.endpoints, peers)
	var members []string
	for i, peer := range peers {
		members = append(members, fmt.Sprintf("n%d=http://%s", i, peer))
	}
	for i, peer := range peers {
		dir, clients := b.TempDir(), "http://"+s.endpoints[i]
		s.Nodes = append(s.Nodes, &testcluster.Node{
			T: b, ID: i + 1, Executable: b.etcd, LogPath: filepath.Join(dir, "log"),
			Data: filepath.Join(dir, "data"), HTTP: s.endpoints[i],
			Flags: []string{
				"--name", fmt.Sprint("n", i), "--data-dir", filepath.Join(dir, "data"),
				"--listen-client-urls", clients, "--advertise-client-urls", clients,
				"--listen-peer-urls", "http://" + peer, "--initial-advertise-peer-urls", "http://" + peer,
				"--initial-cluster", strings.Join(members, ","), "--quota-backend-bytes", fmt.Sprint(8 << 30),
			},
		})
	}
	return s
}

func (b *bench) startEtcd() *store {
	s := b.newEtcd()
	s.launch()
	return s
}

// etcdVersion returns etcd's name and version.
func (b *bench) etcdVersion() string {
	b.need(b.etcd)
	first, _, _ := strings.Cut(testcluster.Run(b, "", b.etcd, "--version").Stdout, "\n")
	return strings.Replace(first, " Version:", "", 1)
}

func (b *bench) need(binary string) {
	if _, err := os.Stat(binary); err != nil {
		b.Fatalf("%v: run make bench-etcd-tool to build etcd and its benchmark tool", err)
	}
}

// putHello waits until every endpoint of the etcd API has accepted a put of the key "hello".
func (s *store) putHello() {
	for _, endpoint := range s.endpoints {
		wait.NoError(s.b, "a put through "+endpoint, func() error {
			s.b.must(s.b.ctx.Err())
			resp, err := (&http.Client{Timeout: 5 * time.Second}).Post("http://"+endpoint+"/v3/kv/put",
				"application/json", strings.NewReader(`{"key": "aGVsbG8=", "value": "d29ybGQ="}`))
			if err != nil {
				return err
			}
			if _ = resp.Body.Close(); resp.StatusCode != http.StatusOK {
				return fmt.Errorf("status %s", resp.Status)
			}
			return nil
		})
	}
}

// job is a running command whose output is read line by line.
type job struct {
	b      *bench
	cmd    *exec.Cmd
	lines  *bufio.Scanner
	stderr strings.Builder
}

func (b *bench) startJob(binary string, args ...string) *job {
	j := &job{b: b, cmd: exec.CommandContext(b.ctx, binary, args...)}
	stdout, err := j.cmd.StdoutPipe()
	b.must(err)
	j.lines = bufio.NewScanner(stdout)
	j.lines.Buffer(nil, 64<<20) // result lines are long because they list every range
	j.cmd.Stderr, j.cmd.SysProcAttr = &j.stderr, testcluster.DieWithParent()
	b.must(j.cmd.Start())
	b.Cleanup(func() { _ = j.cmd.Wait() })
	return j
}

// start starts flotilla-loadtest against the store, with JSON output.
func (s *store) start(args ...string) *job {
	var pids []int
	for _, n := range s.Nodes {
		if n.Cmd != nil {
			pids = append(pids, n.Cmd.Process.Pid)
		}
	}
	if len(pids) > 0 {
		args = slices.Concat(args, []string{"--server-pids", join(pids, ",")})
	}
	tool := orDefault(s.tool, s.Binary("flotilla-loadtest"))
	return s.b.startJob(tool[0], slices.Concat(tool[1:], args, s.loadFlags, []string{
		"-o", "json", "--store", s.protocol, "--endpoints", strings.Join(s.endpoints, ","),
		"--records", fmt.Sprint(s.records), "--value-size", fmt.Sprint(s.b.valueSize),
	})...)
}

// next reads one line of JSON and returns its type. It ends the section if the output has ended.
func (j *job) next() string {
	var line struct{ Type string }
	if !j.lines.Scan() {
		j.wait()
		j.b.Fatalf("%s exited without a result", j.cmd)
	}
	j.decode(&line)
	return line.Type
}

// decode decodes the current line.
func (j *job) decode(into any) { j.b.must(json.Unmarshal(j.lines.Bytes(), into)) }

// skipTo reads up to the next line of the given type.
func (j *job) skipTo(kind string) {
	for j.next() != kind {
	}
}

// finish decodes the next line of the given type, and waits for the command to succeed.
func (j *job) finish(kind string, into any) {
	j.skipTo(kind)
	j.decode(into)
	j.wait()
}

// wait waits for the command to succeed, and returns its remaining output.
func (j *job) wait() (lines []string) {
	for j.lines.Scan() {
		lines = append(lines, j.lines.Text())
	}
	if err := j.cmd.Wait(); err != nil {
		text := j.stderr.String()
		j.b.Fatalf("%s: %v\n%s", j.cmd, err, text[max(0, len(text)-1000):])
	}
	return lines
}

// interrupt makes flotilla-loadtest stop and print its result.
func (j *job) interrupt() { j.b.must(j.cmd.Process.Signal(syscall.SIGTERM)) }

// prepare loads the records or accounts that the workloads need.
func (s *store) prepare(loads ...string) { prepareTogether([]*store{s}, loads...) }

// prepareTogether loads several stores at once. One that waited for the next would go idle, flush
// its memtable and return its memory, and so begin a comparison in another state.
func prepareTogether(stores []*store, loads ...string) {
	// The other workloads create their own keys.
	needsRecords := func(load string) bool { return ownKeys(load) == "" }
	var jobs []*job
	for _, s := range stores {
		if slices.ContainsFunc(loads, needsRecords) {
			jobs = append(jobs, s.start("load", "--bulk", "--clients", "16", "--timeout", "1m",
				"--report-every", "24h")) // nothing reads the output meanwhile
		}
	}
	for _, j := range jobs {
		j.wait()
	}
	for _, s := range stores {
		done := map[string]bool{"": true}
		for _, load := range loads {
			if name := ownKeys(load); !done[name] {
				done[name] = true
				s.start(append(s.workload(name), "--ops", "1")...).wait()
			}
		}
		if len(done) > 1 && s.protocol == "flotilla" {
			s.start("spread").wait()
		}
	}
}

// ownKeys returns the workload of which load is a variant, if it creates its own keys.
func ownKeys(load string) string {
	name, _, _ := strings.Cut(load, "-")
	if name == loadtest.BankWorkload || name == loadtest.FSWorkload {
		return name
	}
	return ""
}

// workload returns the flotilla-loadtest command that runs a workload.
func (s *store) workload(name string) []string {
	own := []string{"run", ownKeys(name), "--ranges", fmt.Sprint(cmp.Or(s.b.ranges, defaultRanges))}
	switch operation, only := strings.CutPrefix(name, loadtest.FSWorkload+"-"); {
	case name == bankHot:
		return append(own, "--hot", "1")
	case only:
		return append(own, "--only", operation)
	case ownKeys(name) != "":
		return own
	}
	return []string{"run", name}
}

// Names of the measurements in a series.
const (
	throughput, p50, p99, serverCPU = "throughput", "p50", "p99", "server CPU"
	failures                        = "failures"
)

// measure runs a workload for d after a short warm-up, and adds the result to a series.
func (s *store) measure(
	into series, load string, d time.Duration, flags ...string,
) *loadtest.Result {
	return s.run(into, phase{load, load, min(d/5, time.Second), d}, flags...)
}

// phase is one measurement of a workload.
type phase struct {
	name, load       string
	warmup, duration time.Duration
}

// run runs a phase, logs the result and adds it to a series.
func (s *store) run(into series, p phase, flags ...string) *loadtest.Result {
	defer s.profile(p.name, p.warmup, p.duration)()
	var r loadtest.Result
	s.start(slices.Concat(s.workload(p.load), flags,
		[]string{"--duration", p.duration.String(), "--warmup", p.warmup.String()})...).
		finish("result", &r)
	if r.CPU == nil || r.CPU.ServerMicros == nil {
		s.b.Fatalf("%s: no server CPU time; a server exited, or no operation completed in %v", p.name, p.duration)
	}
	if p.load == "get" && r.Total.Missing > 0 {
		s.b.Fatalf("%s: %d gets did not find their record", p.name, r.Total.Missing)
	}
	s.b.Logf("%s, %s: %s ops/s, p99 %s ms, %s µs/op, %d errors", s.name, p.name,
		number(r.Total.PerSecond), number(r.Total.P99), number(*r.CPU.ServerMicros), r.Total.Errors)
	into.add(throughput, r.Total.PerSecond)
	into.add(p50, r.Total.P50)
	into.add(p99, r.Total.P99)
	into.add(serverCPU, *r.CPU.ServerMicros)
	into.add(failures, float64(r.Total.Errors))
	return &r
}
