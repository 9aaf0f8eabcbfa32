package etcd

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/histogram"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// This file serves the metrics of one keyspace under etcd's names, so that the alerts and
// dashboards for an etcd cluster work for a keyspace. A name is served only if Flotilla has the
// same quantity. docs/reference/etcd-differences.md lists them.

// scrapeReadTimeout bounds the reads of a scrape that follow the check for a leader.
const scrapeReadTimeout = time.Second

// LocalMetrics is what a node knows about a keyspace without a query.
type LocalMetrics struct {
	HasReplica    bool
	IsLeader      bool
	LeaderChanges uint64 // leaders that the replica has seen since it was loaded
	// Syncs holds the durations of the node's disk syncs, which all keyspaces share.
	Syncs histogram.Reading
}

// serveMetrics serves /metrics for the caller's keyspace.
func (s *Server) serveMetrics(w http.ResponseWriter, r *http.Request) {
	ctx, _, err := s.authorize(httpCallContext(r.Context(), r), r.URL.Path, access.Metrics)
	if err != nil {
		http.Error(w, status.Convert(err).Message(), runtime.HTTPStatusFromCode(status.Code(err)))
		return
	}
	name, _ := ctx.Value(keyspaceKey{}).(string)
	s.serveMetricsOf(w, r, name)
}

// ServeKeyspace serves the same page as /metrics at an etcd port. The caller must have authorized
// the request.
func (m *Metrics) ServeKeyspace(w http.ResponseWriter, r *http.Request, name string) {
	ports := m.ports()
	if len(ports) == 0 {
		http.Error(w, "this node does not serve the etcd API: start it with --etcd, or wait until it has joined its cluster", http.StatusServiceUnavailable)
		return
	}
	ports[0].serveMetricsOf(w, r, name)
}

func (s *Server) serveMetricsOf(w http.ResponseWriter, r *http.Request, name string) {
	if err := kv.CheckKeyspaceName(name); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	head := kv.KeyspaceHead(name)
	page := &metricsPage{}
	s.addState(r.Context(), page, head)
	s.addMember(page, head)
	page.addCalls(s.cfg.Metrics.find(name))
	registry := prometheus.NewRegistry()
	registry.MustRegister(page, collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(w, r)
}

// addState adds the metrics that need a query. The first query also shows whether the leader is
// reachable. If it is not, the values come from the local replica.
func (s *Server) addState(ctx context.Context, p *metricsPage, head []byte) {
	in := Inspector{Head: head, Do: s.cfg.Backend.Do}
	state, err := s.stateFromLeader(ctx, in)
	hasLeader := err == nil || errors.Is(err, ErrNoKeyspace)
	p.flag("etcd_server_has_leader", "Whether the keyspace's leader responds to this node.",
		hasLeader)
	ctx, cancel := context.WithTimeout(ctx, scrapeReadTimeout)
	defer cancel()
	if !hasLeader && s.cfg.ReadLocal != nil {
		in.Do = s.cfg.ReadLocal
		state, err = in.State(ctx)
	}
	if err != nil {
		return
	}
	p.gauge("etcd_server_quota_backend_bytes", "Quota of the keyspace.", state.Quota)
	p.gauge("etcd_mvcc_db_total_size_in_bytes", "Size that counts toward the quota: keys and values, with their history.", state.Size)
	p.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "The same as the total size, because a keyspace has no free pages.", state.Size)
	p.gauge("etcd_debugging_mvcc_current_revision", "Latest revision.", state.Revision)
	p.gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction.",
		state.Compacted)
	if keys, err := in.Keys(ctx); err == nil {
		p.gauge("etcd_debugging_mvcc_keys_total", "Keys at the latest revision.", keys)
	}
}

// stateFromLeader waits for the leader as long as a health check does, or as long as the leader
// monitor does if the node suspects that the leader is lost.
func (s *Server) stateFromLeader(ctx context.Context, in Inspector) (KeyspaceState, error) {
	timeout := healthTimeout
	if s.leaders.isLost(in.Head) {
		return KeyspaceState{}, errLeaderLost
	} else if s.cfg.LeaderSuspect != nil && s.cfg.LeaderSuspect(in.Head) {
		timeout = suspectTicks * defaultTick
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return in.State(ctx)
}

// addMember adds the metrics that describe this node.
func (s *Server) addMember(p *metricsPage, head []byte) {
	p.gauge("etcd_server_version", "Always 1. The label is the version of the etcd API.", 1,
		"server_version", version.Version)
	p.gauge("etcd_cluster_version", "Always 1. The label is the release of the etcd API.", 1,
		"cluster_version", version.Cluster(version.Version))
	p.gauge("etcd_server_id", "Always 1. The label is the member ID, in hexadecimal.", 1,
		"server_id", strconv.FormatUint(s.cfg.Self, 16))
	p.gauge("etcd_debugging_mvcc_watcher_total", "Watchers on this node.",
		int64(s.cfg.Metrics.watchers()[string(head)]))
	if s.cfg.LocalMetrics == nil {
		return
	}
	local := s.cfg.LocalMetrics(head)
	p.flag("etcd_server_is_leader", "Whether this node leads the keyspace.", local.IsLeader)
	if local.HasReplica {
		p.counter("etcd_server_leader_changes_seen_total", "Leader changes that this node's replica has seen.", local.LeaderChanges)
	}
	p.histogram("etcd_disk_wal_fsync_duration_seconds", "Time until a write to this node's log is durable.", local.Syncs)
}

// addCalls adds the call counters of a keyspace. k may be nil.
func (p *metricsPage) addCalls(k *keyspaceCalls) {
	var failedWrites uint64
	var watchStreams int64
	if k != nil {
		failedWrites = k.failedWrites.Load()
	}
	for fullName, c := range k.byMethod() {
		service, method, _ := strings.Cut(strings.TrimPrefix(fullName, "/"), "/")
		labels := []string{"grpc_type", c.kind, "grpc_service", service, "grpc_method", method}
		var handled uint64
		for code := range codes.Code(grpcCodes) {
			// Zeros are served too, or a rate would miss the first errors.
			n := c.handled[code].Load()
			handled += n
			p.counter("grpc_server_handled_total", "Calls that have completed.", n,
				append(labels, "grpc_code", code.String())...)
		}
		started := c.started.Load() // after handled, so that it is not smaller
		p.counter("grpc_server_started_total", "Calls that have started.", started, labels...)
		if c.kind == unaryCall {
			p.histogram("grpc_server_handling_seconds", "Duration of unary calls.", c.times.Read(),
				labels...)
		}
		if fullName == pb.Watch_Watch_FullMethodName {
			watchStreams = int64(started - handled)
		}
	}
	p.gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams on this node.", watchStreams)
	p.counter("etcd_server_proposals_failed_total", "Writes that timed out, were cancelled or found no leader.", failedWrites)
}

// metricsPage holds the samples of one scrape. Labels are given as pairs of a name and a value.
type metricsPage struct{ samples []prometheus.Metric }

// Describe implements prometheus.Collector. It sends nothing, because the set of metrics varies.
func (*metricsPage) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (p *metricsPage) Collect(ch chan<- prometheus.Metric) {
	for _, sample := range p.samples {
		ch <- sample
	}
}

func (p *metricsPage) gauge(name, help string, v int64, labels ...string) {
	p.samples = append(p.samples, prometheus.MustNewConstMetric(
		describeMetric(name, help, labels), prometheus.GaugeValue, float64(v)))
}

func (p *metricsPage) flag(name, help string, v bool) {
	var n int64
	if v {
		n = 1
	}
	p.gauge(name, help, n)
}

func (p *metricsPage) counter(name, help string, v uint64, labels ...string) {
	p.samples = append(p.samples, prometheus.MustNewConstMetric(
		describeMetric(name, help, labels), prometheus.CounterValue, float64(v)))
}

func (p *metricsPage) histogram(name, help string, r histogram.Reading, labels ...string) {
	p.samples = append(p.samples, prometheus.MustNewConstHistogram(
		describeMetric(name, help, labels), r.Count, r.Sum.Seconds(), r.Buckets))
}

func describeMetric(name, help string, pairs []string) *prometheus.Desc {
	labels := prometheus.Labels{}
	for i := 0; i < len(pairs); i += 2 {
		labels[pairs[i]] = pairs[i+1]
	}
	return prometheus.NewDesc(name, help, nil, labels)
}
