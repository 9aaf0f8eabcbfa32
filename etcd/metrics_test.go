package etcd

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// scrape returns the samples of /metrics by series. host selects the keyspace.
func (p *testPort) scrape(host string) map[string]string {
	p.t.Helper()
	r, err := http.NewRequestWithContext(p.ctx, "GET", "http://"+p.address+"/metrics", nil)
	if err != nil {
		p.t.Fatal(err)
	}
	r.Host, r.Close = host, true
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		p.t.Fatal(err)
	}
	defer func() { _ = resp.Body.Close() }()
	page, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		p.t.Fatalf("%s, %v: %s", resp.Status, err, page)
	}
	samples := map[string]string{}
	for line := range strings.Lines(string(page)) {
		if i := strings.LastIndexByte(line, ' '); line[0] != '#' {
			samples[line[:i]] = strings.TrimSpace(line[i:])
		}
	}
	return samples
}

func expectSamples(t *testing.T, got, want map[string]string) {
	t.Helper()
	for series, value := range want {
		if got[series] != value {
			t.Errorf("%s is %q, want %q", series, got[series], value)
		}
	}
}

func handledKV(method, code string) string {
	return fmt.Sprintf(`grpc_server_handled_total{grpc_code=%q,grpc_method=%q,grpc_service="etcdserverpb.KV",grpc_type="unary"}`, code, method)
}

func TestMetricsDescribeTheCallersKeyspace(t *testing.T) {
	t.Parallel()
	p := newTestPort(t) // has put one key
	if _, err := p.Range(p.ctx, &pb.RangeRequest{Key: []byte("k"), Revision: 99}); err == nil {
		t.Fatal("read a future revision")
	}
	ctx, cancel := context.WithCancel(p.ctx)
	defer cancel()
	watch, err := p.Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}
		if err := watch.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
			t.Fatal(err)
		}
	}
	const watchers, streams = "etcd_debugging_mvcc_watcher_total", "etcd_debugging_mvcc_watch_stream_total"
	wait.For(t, "two watchers", func() bool { return p.scrape("")[watchers] == "2" })
	expectSamples(t, p.scrape(""), map[string]string{
		"etcd_server_has_leader": "1", "etcd_debugging_mvcc_current_revision": "2",
		"etcd_debugging_mvcc_keys_total": "1", "etcd_server_proposals_failed_total": "0", streams: "1",
		handledKV("Put", "OK"): "1", handledKV("Put", "Unavailable"): "0",
		handledKV("Range", "OK"): "0", handledKV("Range", "OutOfRange"): "1",
	})
	expectSamples(t, p.scrape("other.keyspace"), map[string]string{
		handledKV("Put", "OK"): "", watchers: "0", streams: "0",
	})
	if p.s.cfg.Metrics.find("other") != nil {
		t.Error("a scrape allocated counters")
	}
	cancel()
	wait.For(t, "the stream to end", func() bool {
		got := p.scrape("")
		return got[watchers] == "0" && got[streams] == "0"
	})
}

func TestMetricsComeFromTheLocalReplicaWithoutALeader(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	p.backend.cutOff()
	want := map[string]string{"etcd_server_has_leader": "0", "etcd_debugging_mvcc_keys_total": "1"}
	expectSamples(t, p.scrape(""), want) // before the monitor has noticed

	p.loseLeader()
	ctx := metadata.AppendToOutgoingContext(p.ctx,
		rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	if _, err := p.Range(ctx, &pb.RangeRequest{Key: []byte("k")}); err == nil || p.put(ctx) == nil {
		t.Fatal("a call succeeded without a leader")
	}
	want[handledKV("Put", "Unavailable")], want["etcd_server_proposals_failed_total"] = "1", "1"
	expectSamples(t, p.scrape(""), want)
	if top, _ := p.s.cfg.Metrics.Busiest(1, func(string) bool { return true }); top[0].Failures < 2 {
		t.Errorf("%d failures, want the put and the range", top[0].Failures)
	}
}

func TestEveryEtcdMetricNameIsDocumented(t *testing.T) {
	t.Parallel()
	source, err := os.ReadFile("metrics_page.go")
	if err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile("../docs/reference/etcd-differences.md")
	if err != nil {
		t.Fatal(err)
	}
	const name = `((?:etcd|grpc_server)_\w+)`
	for _, m := range regexp.MustCompile(`"`+name+`"`).FindAllStringSubmatch(string(source), -1) {
		if !strings.Contains(string(page), "`"+m[1]+"`") {
			t.Errorf("%s is not documented", m[1])
		}
	}
	for _, m := range regexp.MustCompile("`"+name+"`").FindAllStringSubmatch(string(page), -1) {
		if !strings.Contains(string(source), `"`+m[1]+`"`) {
			t.Errorf("%s is not served", m[1])
		}
	}
}

func TestCallCountersAreBounded(t *testing.T) {
	t.Parallel()
	m := &Metrics{}
	const method = pb.KV_Put_FullMethodName
	for i := range maxCountedKeyspaces {
		m.begin(fmt.Sprint("k", i), method, unaryCall, 0).endUnary(nil, nil, 0)
	}
	m.begin("k1", pb.Watch_Watch_FullMethodName, bidiStream, 0) // stays open
	if m.begin("new", method, unaryCall, evictEvery) != nil {
		t.Fatal("a keyspace was evicted although all had calls")
	}
	for range 2 {
		m.begin("k2", method, unaryCall, evictEvery).endUnary(nil, nil, 0)
	}
	top, omitted := m.Busiest(2, func(string) bool { return true })
	if len(top) != 2 || top[0].Name != "k2" || top[0].Calls["put"] != 3 || top[1].Name != "k1" ||
		omitted != maxCountedKeyspaces-2 {
		t.Errorf("the busiest are %v, and %d are omitted", top, omitted)
	}
	if m.begin("new", method, unaryCall, 2*evictEvery-1) != nil {
		t.Fatal("a keyspace was evicted too early")
	}
	if m.begin("new", method, unaryCall, 2*evictEvery) == nil {
		t.Fatal("no idle keyspace was evicted")
	}
	if m.find("k0") != nil || m.find("k1") == nil || m.find("k2") == nil || m.counted != 3 {
		t.Errorf("%d keyspaces remain, want the two in use and the new one", m.counted)
	}
}

func BenchmarkCountCall(b *testing.B) {
	m, req := &Metrics{}, &pb.PutRequest{}
	b.ReportAllocs()
	for b.Loop() {
		m.begin("orders", pb.KV_Put_FullMethodName, unaryCall, 0).endUnary(req, nil, 1000)
	}
}
