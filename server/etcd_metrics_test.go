package server

import (
	"context"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/metrics"
	"github.com/flotilla-kv/flotilla/test/testport"
)

// expectMetricLines checks that a page has lines with the given prefixes, and returns the page.
func expectMetricLines(t *testing.T, url string, prefixes ...string) string {
	t.Helper()
	resp, err := http.Get(url)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = resp.Body.Close() }()
	page, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatalf("%s: %s, %v: %s", url, resp.Status, err, page)
	}
	for _, prefix := range prefixes {
		if !strings.Contains(string(page), "\n"+prefix) {
			t.Errorf("%s has no line %q", url, prefix)
		}
	}
	return string(page)
}

func TestKeyspaceMetrics(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.Etcd, cfg.EtcdQuota = testport.Draw(t, 1)[0], 500_000
	r := run(t, cfg)
	c, node := etcdAt(t, cfg.Etcd), "http://"+r.n.s.httpLn.Addr().String()+"/metrics"
	urls := []string{"http://" + cfg.Etcd + "/metrics", node + "/etcd/default"}
	for _, url := range urls {
		expectMetricLines(t, url, "etcd_server_has_leader 1\n")
	}
	if led := r.n.table.Keyspaces(); len(led) > 0 {
		t.Fatalf("a scrape created the keyspace %q", led[0].Head)
	}

	c.put(t, "a", "v")
	expectMetricLines(t, node, `flotilla_keyspace_keys{keyspace="default"} 1`+"\n")
	c.put(t, "b", "v")
	c.put(t, "b", "w")
	if _, err := c.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{TTL: 600}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Compact(c.ctx, &pb.CompactionRequest{Revision: 3}); err != nil {
		t.Fatal(err)
	}
	for _, url := range urls {
		expectMetricLines(t, url, "etcd_server_is_leader 1\n", "etcd_server_leader_changes_seen_total 1\n",
			"etcd_server_quota_backend_bytes 500000\n", "etcd_debugging_mvcc_keys_total 2\n",
			"etcd_debugging_mvcc_current_revision 4\n", "etcd_debugging_mvcc_compact_revision 3\n",
			"etcd_disk_wal_fsync_duration_seconds_count ", "process_start_time_seconds ")
	}
	var want []string
	for name, value := range map[string]string{
		"quota_bytes": "500000", "revision": "4", "keys": "2", "leases": "1", "no_space": "0",
		"request_seconds_count": "5", "request_failures_total": "0",
	} {
		want = append(want, "flotilla_keyspace_"+name+`{keyspace="default"} `+value+"\n")
	}
	expectMetricLines(t, node, append(want,
		`flotilla_keyspace_requests_total{keyspace="default",operation="put"} 3`+"\n")...)
}

func TestTheFullestKeyspacesAreReported(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.Etcd = testport.Draw(t, 1)[0]
	n := run(t, cfg).n
	for name, size := range map[string]int{"small": 10, "large": 10_000, "medium": 1000} {
		c := etcdAt(t, cfg.Etcd, grpc.WithAuthority(name+".keyspace"))
		c.put(t, "k", strings.Repeat("v", size))
	}
	var states keyspaceStates
	led, queries := n.table.Keyspaces(), 0
	do := func(ctx context.Context, r *kv.Request) (*kv.Response, error) {
		queries++
		return n.submit(ctx, r)
	}
	for _, scrape := range []string{"first", "second"} {
		queries = 0
		top, omitted := states.fullest(t.Context(), led, 2, metrics.Emitter{}.ShowsKeyspace, do)
		if len(top) != 2 || omitted != 1 ||
			slices.ContainsFunc(top, func(k metrics.Keyspace) bool { return k.Name == "small" }) {
			t.Errorf("the %s scrape reports %v, and omits %d", scrape, top, omitted)
		}
	}
	if queries > 0 {
		t.Errorf("%d queries although no keyspace has changed", queries)
	}
}
