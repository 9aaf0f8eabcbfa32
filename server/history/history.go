package history

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// Config configures a Recorder.
type Config struct {
	Self        ids.NodeID
	Incarnation uint64
	Now         func() time.Time
	// Permissions returns those of the caller of an RPC, or nil if it is unrestricted.
	Permissions func(context.Context) *access.Set
	// Describe returns the node's reply to Members, without its links.
	Describe func() *activitypb.MembersReply
	// Failed reports whether this node has stopped supporting a peer. It must not block.
	Failed func(ids.NodeID) bool
}

// Recorder holds a node's records. It is safe for concurrent use.
type Recorder struct {
	activitypb.UnimplementedHistoryServer

	cfg    Config
	events eventLog
	load   loadLog
	nodes  nodeWatch
	loads  keyspaceLoads
}

// New returns a Recorder without records.
func New(cfg Config) *Recorder {
	return &Recorder{
		cfg:    cfg,
		events: eventLog{now: cfg.Now, kinds: map[string]*kindLog{}},
		load:   loadLog{now: cfg.Now},
	}
}

// Register adds the History service to a gRPC server.
func (r *Recorder) Register(g grpc.ServiceRegistrar) { activitypb.RegisterHistoryServer(g, r) }

// Members implements activitypb.HistoryServer.
func (r *Recorder) Members(
	ctx context.Context, _ *activitypb.MembersRequest,
) (*activitypb.MembersReply, error) {
	reply := r.cfg.Describe()
	if isAdmin(r.cfg.Permissions(ctx)) {
		reply.Links = r.nodes.currentLinks()
	} else {
		reply = &activitypb.MembersReply{Nodes: reply.GetNodes()}
	}
	reply.NodeId = uint64(r.cfg.Self)
	return reply, nil
}

// Events implements activitypb.HistoryServer.
func (r *Recorder) Events(
	ctx context.Context, req *activitypb.EventsRequest,
) (*activitypb.EventsReply, error) {
	reply := &activitypb.EventsReply{NodeId: uint64(r.cfg.Self), Incarnation: r.cfg.Incarnation}
	after := req.GetAfterSequence()
	if req.GetIncarnation() != r.cfg.Incarnation {
		after = 0
	}
	var all []*activitypb.Event
	all, reply.LastSequence = r.events.read(after, !req.GetFinalOnly())
	perms := r.cfg.Permissions(ctx)
	for _, e := range all {
		// Redact first, or a filter would reveal what the redaction removes.
		if e = redactEvent(e, perms); e != nil && r.matches(e, req) {
			reply.Events = append(reply.Events, e)
		}
	}
	if limit := uint64(req.GetLimit()); limit > 0 && uint64(len(reply.Events)) > limit {
		reply.Events = reply.Events[len(reply.Events)-int(limit):]
	}
	return reply, nil
}

func (r *Recorder) matches(e *activitypb.Event, req *activitypb.EventsRequest) bool {
	node, id := req.GetOfNode(), req.GetOfRange()
	return e.GetUnixMicros() >= req.GetSinceUnixMicros() &&
		(len(req.GetKinds()) == 0 || slices.Contains(req.GetKinds(), e.GetKind())) &&
		(node == 0 || node == uint64(r.cfg.Self) || slices.Contains(e.GetPeers(), node)) &&
		(id == 0 || id == e.GetRangeId() || id == e.GetOtherRangeId()) &&
		(req.GetOfKeyspace() == "" || req.GetOfKeyspace() == e.GetKeyspace())
}

// Load implements activitypb.HistoryServer.
func (r *Recorder) Load(
	ctx context.Context, req *activitypb.LoadRequest,
) (*activitypb.LoadReply, error) {
	columns, step, now := r.load.read(time.Duration(req.GetWindowSeconds()) * time.Second)
	reply := &activitypb.LoadReply{
		NodeId: uint64(r.cfg.Self), StepSeconds: uint32(step / time.Second),
		NowUnixMillis: now.UnixMilli(),
	}
	perms := r.cfg.Permissions(ctx)
	admin := isAdmin(perms)
	for _, col := range columns {
		out := &activitypb.LoadColumn{StartUnixMillis: col.start}
		for _, c := range col.cells {
			start, end := []byte(c.start), []byte(c.end)
			if admin || readsSpan(perms, start, end) {
				out.Cells = append(out.Cells, &activitypb.LoadCell{
					Start: start, End: end, RangeId: c.rangeID,
					Reads: c.reads, Writes: c.writes, Bytes: c.bytes, CpuMicros: c.cpuMicros,
				})
			}
		}
		if len(out.Cells) > 0 {
			reply.Columns = append(reply.Columns, out)
		}
	}
	return reply, nil
}
