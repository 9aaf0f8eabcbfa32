package observe

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/cpustat"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

const (
	// MaxWindow is how long nodes keep rates and load.
	MaxWindow = time.Hour
	// DefaultTopWindow is the period over which Top averages.
	DefaultTopWindow = 10 * time.Second
	// maxPoints limits the points of a series.
	maxPoints = 180
	// sampleStep is the resolution of the nodes' rates.
	sampleStep = 2 * time.Second
)

// Rates describes the traffic and the resources of a node or of the cluster, over some period.
type Rates struct {
	Requests float64 `json:"requests_per_second"`
	Reads    float64 `json:"reads_per_second"`
	Writes   float64 `json:"writes_per_second"`
	Errors   float64 `json:"errors_per_second"`
	BytesIn  float64 `json:"bytes_in_per_second"`
	BytesOut float64 `json:"bytes_out_per_second"`
	CPU      float64 `json:"cpu_cores"` // CPU time per second

	Latency      Latency `json:"latency"` // of all requests
	ReadLatency  Latency `json:"read_latency"`
	WriteLatency Latency `json:"write_latency"`
	Fsync        Latency `json:"fsync"`
}

// TopOptions configures Top.
type TopOptions struct {
	Window time.Duration // the period to average over; 0: DefaultTopWindow
	// Locks adds the findings of ListLocks, which can delay the report by two seconds. The console
	// fetches them separately instead.
	Locks bool
}

// Top is the current state of the cluster's traffic.
type Top struct {
	Coverage
	WindowSeconds float64     `json:"window_seconds"`
	Total         Rates       `json:"total"`
	Nodes         []TopNode   `json:"nodes"`      // those that answered, by ID
	Operations    []Operation `json:"operations"` // most frequent first
	Findings      []Finding   `json:"findings"`   // most serious first
	// StatusIncomplete means that Findings lacks the problems of the cluster's status.
	StatusIncomplete bool `json:"status_incomplete,omitempty"`
	// LocksIncomplete means that the search for stuck locks may have missed some.
	LocksIncomplete bool `json:"locks_incomplete,omitempty"`
}

// TopNode is one node's part of Top.
type TopNode struct {
	Node    uint64 `json:"node"`
	Address string `json:"address"`
	Rates
	Cores    int    `json:"cores"` // that the process may use
	Clients  int    `json:"clients"`
	Leaders  int    `json:"leaders"`
	Replicas int    `json:"replicas"`
	Links    []Link `json:"links"`
	// Host is nil if the node has not measured it.
	*Host

	pressure cpustat.Pressure
	locality []string
	// resuming means that its links say nothing about the network yet. Neither is set if unknown.
	resuming, settled bool
}

// Host describes the CPU time that a node was denied over some period, and its state at the end.
type Host struct {
	SchedulingDelay float64 `json:"scheduling_delay_seconds"`
	Throttled       float64 `json:"throttled_share"`
	Stolen          float64 `json:"stolen_share"`
	MemoryBytes     uint64  `json:"memory_bytes"`
	CompactionDebt  uint64  `json:"compaction_debt_bytes"`
}

func hostOf(intervals ...*activitypb.Interval) (*Host, cpustat.Pressure) {
	if len(intervals) == 0 || intervals[len(intervals)-1].GetMemoryBytes() == 0 {
		return nil, cpustat.Pressure{}
	}
	micros := func(n uint64) time.Duration { return time.Duration(n) * time.Microsecond }
	var u cpustat.Usage
	for _, in := range intervals {
		u.Add(cpustat.Usage{
			Elapsed: time.Duration(in.GetMillis()) * time.Millisecond,
			Waited:  micros(in.GetCpuWaitMicros()), Slices: in.GetCpuSlices(),
			Throttled: micros(in.GetCpuThrottledMicros()), Stolen: micros(in.GetCpuStolenMicros()),
		})
	}
	p, last := u.Pressure(), intervals[len(intervals)-1]
	return &Host{
		SchedulingDelay: round(p.Delay.Seconds()),
		Throttled:       round(p.Throttled), Stolen: round(p.Stolen),
		MemoryBytes: last.GetMemoryBytes(), CompactionDebt: last.GetCompactionDebtBytes(),
	}, p
}

// Link is a node's view of the network between itself and a peer that it shares ranges with.
type Link struct {
	Peer      uint64 `json:"peer"`
	Hears     bool   `json:"hears"`           // the peer's messages arrive directly
	Relay     uint64 `json:"relay,omitempty"` // they arrive only through this node
	Connected bool   `json:"connected"`       // the node has a connection to the peer
	// The latest round trip, and the minimum over about a second. They are 0 if unknown.
	RoundTrip    float64 `json:"round_trip_seconds,omitempty"`
	MinRoundTrip float64 `json:"min_round_trip_seconds,omitempty"`
	Lapses       uint64  `json:"lapses,omitempty"` // of the peer's support
}

// Operation is the cluster's rate of one kind of request, such as "get" or "etcd-txn".
type Operation struct {
	Name     string  `json:"name"`
	Write    bool    `json:"write"`
	Requests float64 `json:"requests_per_second"`
	Errors   float64 `json:"errors_per_second"`
	Latency  Latency `json:"latency"`
}

// Top reports each node's rates and latencies, and diagnoses common faults. It is for cluster
// administrators.
func (o *Observer) Top(ctx context.Context, opts TopOptions) (*Top, error) {
	window := min(cmp.Or(opts.Window, DefaultTopWindow), MaxWindow)
	m, err := o.members(ctx)
	if err != nil {
		return nil, err
	}
	// A finding whose evidence cannot be fetched is omitted. The rates name the missing nodes.
	var e evidence
	var wg sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if opts.Locks {
		wg.Go(func() { e.locks = o.stuckLocks(ctx) })
	}
	wg.Go(func() { e.states, _, _ = gather(ctx, o, m, queryMembers) })
	wg.Go(func() { e.hot, _ = o.hot(ctx, m, HotOptions{Limit: comparedKeys}) })
	wg.Go(func() { e.clients, _ = o.clients(ctx, m, ClientsOptions{Limit: comparedClients}) })
	wg.Go(func() { e.slow, _ = o.slow(ctx, m, SlowOptions{Since: time.Now().Add(-recentSlow)}) })
	rates, cov, err := gather(ctx, o, m, queryRates(window, stepFor(window)))
	if err != nil {
		cancel()
	}
	wg.Wait()
	if err != nil {
		return nil, err
	}
	t := newTop(m, rates, e.states)
	t.Coverage, t.WindowSeconds = cov, window.Seconds()
	t.Findings, t.LocksIncomplete = diagnose(t, e), e.locks.incomplete
	return t, nil
}

// WithStatus returns a copy whose findings include those of a status. If the status could not be
// fetched, s is nil.
func (t *Top) WithStatus(s *health.Report) *Top {
	merged := *t
	if merged.StatusIncomplete = s == nil; s != nil {
		merged.Findings = s.With(t.Observed()).Findings
	}
	return &merged
}

// Observed returns what the report adds to a status.
func (t *Top) Observed() health.Observed {
	o := health.Observed{Findings: t.Findings}
	for _, n := range t.Nodes {
		if n.resuming || n.settled {
			o.Running = append(o.Running, n.Node)
		}
		if n.resuming {
			o.Resuming = append(o.Resuming, n.Node)
		}
	}
	return o
}

func queryMembers(
	ctx context.Context, conn grpc.ClientConnInterface, node uint64,
) (*activitypb.MembersReply, error) {
	return activitypb.NewHistoryClient(conn).Members(ctx, &activitypb.MembersRequest{NodeId: node})
}

func queryRates(window, step time.Duration) query[*activitypb.RatesReply] {
	return func(
		ctx context.Context, conn grpc.ClientConnInterface, node uint64,
	) (*activitypb.RatesReply, error) {
		return activitypb.NewRequestsClient(conn).Rates(ctx, &activitypb.RatesRequest{
			NodeId: node, WindowSeconds: wholeSeconds(window), StepSeconds: wholeSeconds(step),
		})
	}
}

func wholeSeconds(d time.Duration) uint32 { return uint32((d + time.Second - 1) / time.Second) }

// stepFor returns the shortest step that divides a window into at most maxPoints points.
func stepFor(window time.Duration) time.Duration {
	const shortest = maxPoints * sampleStep
	return max(1, (window+shortest-1)/shortest) * sampleStep
}

func newTop(m membership, rates []*activitypb.RatesReply, states []*activitypb.MembersReply) *Top {
	t := &Top{}
	var total sum
	for _, r := range rates {
		var own sum
		own.add(r.GetIntervals()...)
		total.add(r.GetIntervals()...)
		n := TopNode{
			Node: r.GetNodeId(), Rates: own.rates(), Links: []Link{},
			Cores: int(r.GetCores()), Clients: int(r.GetClients()),
		}
		n.Host, n.pressure = hostOf(r.GetIntervals()...)
		for _, d := range m.nodes {
			if d.GetNodeId() == n.Node {
				n.Address = cmp.Or(d.GetClientAddress(), d.GetAddress())
				n.locality = d.GetLocality()
			}
		}
		for _, s := range states {
			if s.GetNodeId() == n.Node {
				n.Leaders, n.Replicas = int(s.GetLeaders()), int(s.GetReplicas())
				n.Links, n.resuming, n.settled = linksOf(s), s.GetResuming(), !s.GetResuming()
			}
		}
		t.Nodes = append(t.Nodes, n)
	}
	t.Total, t.Operations = total.rates(), total.byOperation()
	return t
}

func linksOf(s *activitypb.MembersReply) []Link {
	links := []Link{}
	for _, l := range s.GetLinks() {
		link := Link{
			Peer: l.GetPeer(), Hears: !l.GetSilent() && l.GetRelay() == 0, Relay: l.GetRelay(),
			Connected: !l.GetNoStream(),
		}
		for _, r := range s.GetRoundTrips() {
			if r.GetPeer() == link.Peer && !l.GetSilent() {
				link.RoundTrip = seconds(r.GetLastMicros())
				link.MinRoundTrip = seconds(r.GetMinMicros())
				link.Lapses = r.GetLapses()
			}
		}
		links = append(links, link)
	}
	return links
}

// sum adds up the rates of several nodes.
type sum struct {
	bytesIn, bytesOut, cpu    float64
	all, reads, writes, fsync activitypb.Latency
	operations                map[string]*operationSum
}

type operationSum struct {
	write            bool
	requests, errors float64
	latency          activitypb.Latency
}

// add adds one node's average over some intervals. Nodes may have measured for different times,
// for example after a restart.
func (s *sum) add(intervals ...*activitypb.Interval) {
	measured := 0.0
	for _, in := range intervals {
		measured += float64(in.GetMillis()) / 1000
	}
	if s.operations == nil {
		s.operations = map[string]*operationSum{}
	}
	for _, in := range intervals {
		s.bytesIn += ratio(float64(in.GetBytesIn()), measured)
		s.bytesOut += ratio(float64(in.GetBytesOut()), measured)
		s.cpu += ratio(seconds(in.GetCpuMicros()), measured)
		s.fsync.Add(in.GetFsync())
		for _, op := range in.GetOperations() {
			o := s.operations[op.GetName()]
			if o == nil {
				o = &operationSum{write: op.GetWrite()}
				s.operations[op.GetName()] = o
			}
			o.requests += ratio(float64(op.GetCount()), measured)
			o.errors += ratio(float64(op.GetErrors()), measured)
			o.latency.Add(op.GetLatency())
			if s.all.Add(op.GetLatency()); op.GetWrite() {
				s.writes.Add(op.GetLatency())
			} else {
				s.reads.Add(op.GetLatency())
			}
		}
	}
}

func (s *sum) rates() Rates {
	var reads, writes, errors float64
	for _, o := range s.operations {
		if errors += o.errors; o.write {
			writes += o.requests
		} else {
			reads += o.requests
		}
	}
	return Rates{
		Requests: round(reads + writes), Reads: round(reads), Writes: round(writes),
		Errors: round(errors), BytesIn: round(s.bytesIn), BytesOut: round(s.bytesOut),
		CPU: round(s.cpu), Latency: summarize(&s.all), ReadLatency: summarize(&s.reads),
		WriteLatency: summarize(&s.writes), Fsync: summarize(&s.fsync),
	}
}

func (s *sum) byOperation() []Operation {
	all := []Operation{}
	for _, name := range slices.Sorted(maps.Keys(s.operations)) {
		o := s.operations[name]
		all = append(all, Operation{
			Name: name, Write: o.write, Requests: round(o.requests), Errors: round(o.errors),
			Latency: summarize(&o.latency),
		})
	}
	slices.SortStableFunc(all, func(a, b Operation) int {
		return cmp.Compare(b.Requests, a.Requests)
	})
	return all
}
