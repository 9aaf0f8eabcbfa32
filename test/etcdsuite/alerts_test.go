package etcdsuite

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-jsonnet"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// The alert tests scrape real nodes in rounds. promtool treats each round as one minute.
const (
	rounds = 13 // the relevant rules wait at most ten minutes
	quota  = 4 << 20
	// slowCall is the upper bound of the last latency bucket below the rules' lowest threshold.
	slowCall = 100 * time.Millisecond
)

type object = map[string]any

// recording holds the samples of a cluster.
type recording struct {
	*cluster
	series  map[string][]string // the value in each round, or "_" if the series was absent
	round   int
	slowest time.Duration // the slowest call that the test has made
}

func startRecording(t *testing.T) *recording {
	t.Helper()
	if _, err := exec.LookPath("promtool"); err != nil {
		t.Fatal("promtool is not in PATH: install Prometheus")
	}
	c := startCluster(t, nil, "--etcd-quota", fmt.Sprint(quota))
	return &recording{cluster: c, series: map[string][]string{}}
}

// record runs work before each round of scrapes.
func (r *recording) record(work func()) {
	for r.round = range rounds {
		work()
		for node := range r.Nodes {
			r.scrapeNode(node)
		}
	}
}

func (r *recording) scrapeNode(node int) {
	page, err := r.scrape(node)
	if running := r.Nodes[node].Cmd != nil; running && err != nil {
		r.t.Fatalf("scrape node %d: %v", node+1, err)
	} else if running {
		page += "up 1\n"
	} else {
		page = "up 0\n"
	}
	for line := range strings.Lines(page) {
		if strings.HasPrefix(line, "#") || strings.HasPrefix(line, "go_") {
			continue
		}
		end := strings.LastIndexByte(line, ' ')
		name, labels, _ := strings.Cut(strings.TrimSuffix(line[:end], "}"), "{")
		name = fmt.Sprintf(`%s{job="etcd",instance="n%d",%s}`, name, node+1, labels)
		if r.series[name] == nil {
			r.series[name] = slices.Repeat([]string{"_"}, rounds)
		}
		r.series[name][r.round] = strings.TrimSpace(line[end:])
	}
}

// call times a call that must succeed.
func (r *recording) call(cl *clientv3.Client, op clientv3.Op) {
	r.t.Helper()
	start := time.Now()
	if _, err := cl.Do(r.t.Context(), op); err != nil {
		r.t.Fatal(err)
	}
	r.slowest = max(r.slowest, time.Since(start))
}

// expect checks that exactly the given alerts fire at some time.
func (r *recording) expect(alerts ...string) {
	t := r.t
	t.Helper()
	mixin := filepath.Join(moduleDir(t, root, "tools/peers.mod", "go.etcd.io/etcd/v3"), "contrib/mixin")
	rules, err := jsonnet.MakeVM().EvaluateAnonymousSnippet("rules", fmt.Sprintf(
		"((import %q) + (import %q)).prometheusAlerts",
		mixin+"/config.libsonnet", mixin+"/alerts/alerts.libsonnet"))
	if err != nil {
		t.Fatal(err)
	}
	input, want := []object{}, []object{}
	for name, values := range r.series {
		input = append(input, object{"series": name, "values": strings.Join(values, " ")})
	}
	for _, name := range alerts {
		want = append(want, object{"labels": fmt.Sprintf("{alertname=%q}", name), "value": 1})
	}
	ignored := ""
	if r.slowest > slowCall { // these alerts would be right
		t.Logf("ignoring the latency alerts, because a call took %v", r.slowest)
		ignored = "etcdGRPCRequestsSlow|etcdHighFsyncDurations"
	}
	test, err := json.Marshal(object{ // JSON is YAML
		"rule_files": []string{"rules.yml"}, "evaluation_interval": "1m",
		"tests": []object{{"interval": "1m", "input_series": input, "promql_expr_test": []object{{
			"expr":      fmt.Sprintf(`group by (alertname) (count_over_time(ALERTS{alertstate="firing",alertname!~%q}[1h]))`, ignored),
			"eval_time": fmt.Sprint(rounds-1, "m"), "exp_samples": want,
		}}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	writeFile(t, filepath.Join(dir, "rules.yml"), rules)
	writeFile(t, filepath.Join(dir, "test.yml"), string(test))
	run(t, dir, "promtool", "test", "rules", "test.yml")
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func writeFile(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestAlertsAreSilentInAHealthyCluster(t *testing.T) {
	r := startRecording(t)
	cl := r.client(r.urls...)
	r.record(func() {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel() // a watch that its client ends is not a failure
		events := cl.Watch(ctx, "k", clientv3.WithCreatedNotify())
		<-events
		for range nodeCount {
			r.call(cl, clientv3.OpPut("k", "v"))
			r.call(cl, clientv3.OpGet("k"))
		}
		<-events
		if _, err := cl.Get(ctx, "k", clientv3.WithRev(1<<40)); err == nil { // nor is a client's mistake
			t.Fatal("read a future revision")
		}
	})
	r.expect()
}

func TestAlertsFireForANearlyFullKeyspace(t *testing.T) {
	r := startRecording(t)
	cl := r.client(r.urls...)
	const puts = 10
	for i := range puts {
		r.call(cl, clientv3.OpPut(fmt.Sprint("k", i), strings.Repeat("v", quota*97/100/puts)))
	}
	r.record(func() {})
	r.expect("etcdDatabaseQuotaLowSpace")
}

func TestAlertsFireForALostQuorum(t *testing.T) {
	r := startRecording(t)
	survivor := r.leader()
	cl := r.client(r.urls[survivor])
	r.call(cl, clientv3.OpPut("k", "v"))
	for i, n := range r.Nodes {
		if i != survivor {
			n.Kill()
		}
	}
	ctx := clientv3.WithRequireLeader(t.Context())
	put := func() bool {
		start := time.Now()
		_, err := cl.Put(ctx, "k", "v")
		r.slowest = max(r.slowest, time.Since(start))
		return err != nil
	}
	wait.For(t, "writes to fail", put)
	r.record(func() { put() })
	r.expect("etcdNoLeader", "etcdInsufficientMembers", "etcdHighNumberOfFailedGRPCRequests")
	size := fmt.Sprintf(`etcd_mvcc_db_total_size_in_bytes{job="etcd",instance="n%d",}`, survivor+1)
	if values := r.series[size]; values == nil || slices.Contains(values, "_") {
		t.Errorf("the size is missing without a quorum: %v", values)
	}

	// A node that restarts without a quorum must report that too.
	r.Nodes[survivor].Kill()
	r.Nodes[survivor].Start()
	wait.For(t, "the restarted node to report that it has no leader", func() bool {
		page, _ := r.scrape(survivor)
		return strings.Contains(page, "\netcd_server_has_leader 0\n")
	})
}
