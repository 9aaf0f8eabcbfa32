package rootcmd

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// golden compares got with testdata/<name>.txt.
func golden(t *testing.T, name, got string) {
	t.Helper()
	path := filepath.Join("testdata", name+".txt")
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("%s differs (-update rewrites it)\ngot:\n%s\nwant:\n%s", path, got, want)
	}
}

// fakeAdmin is a scriptable Admin service.
type fakeAdmin struct {
	adminpb.UnimplementedAdminServer
	addr string

	mu         sync.Mutex
	requests   []string // requests received, in order
	nodes      []*adminpb.NodeProgress
	polls      int // Nodes requests received
	change     func(f *fakeAdmin)
	refuse     map[uint64]string // rejection message for membership changes, by node
	operate    func(*adminpb.OperateRequest) (*adminpb.OperateReply, error)
	operators  func(*adminpb.OperatorsRequest) *adminpb.OperatorsReply
	rules      *metapb.RuleSet
	setRules   func(*adminpb.SetRulesRequest) *adminpb.SetRulesReply
	paused     string
	collecting bool
	mayLeave   []uint64 // unresponsive nodes that could be decommissioned
	alone      bool     // the node cannot reach the placement driver and knows no ranges
	ranges     map[uint64]*adminpb.RangeInfo
	split      func(*adminpb.SplitRangeRequest) *adminpb.SplitRangeReply
	explain    func(*adminpb.ExplainRequest) (*adminpb.ExplainReply, error)
	own        func(node uint64) *adminpb.StatusReply // the local status of another node
	replicas   fakeCopies
	recovery   fakeRecovery
	dormant    uint64 // ranges
}

// fakeCopies is a scriptable Copies service.
type fakeCopies struct {
	adminpb.UnimplementedCopiesServer
	list   func(*adminpb.CopiesRequest) []*adminpb.RangeCopy
	read   func(*adminpb.ReadCopyRequest) *adminpb.ReadCopyReply // nil if all replicas are empty
	settle func(*adminpb.SettleRequest) (*adminpb.SettleReply, error)
}

// Copies implements the service.
func (f *fakeCopies) Copies(
	_ context.Context, r *adminpb.CopiesRequest,
) (*adminpb.CopiesReply, error) {
	return &adminpb.CopiesReply{Copies: f.list(r)}, nil
}

// ReadCopy implements the service.
func (f *fakeCopies) ReadCopy(
	_ context.Context, r *adminpb.ReadCopyRequest,
) (*adminpb.ReadCopyReply, error) {
	if f.read == nil {
		return &adminpb.ReadCopyReply{}, nil
	}
	return f.read(r), nil
}

// Settle implements the service.
func (f *fakeCopies) Settle(
	_ context.Context, r *adminpb.SettleRequest,
) (*adminpb.SettleReply, error) {
	return f.settle(r)
}

// fakeRecovery is a scriptable Recovery service.
type fakeRecovery struct {
	adminpb.UnimplementedRecoveryServer
	survey *adminpb.SurveyReply // nil for a release without the service
}

// Survey implements the service.
func (f *fakeRecovery) Survey(
	ctx context.Context, r *adminpb.SurveyRequest,
) (*adminpb.SurveyReply, error) {
	if f.survey == nil {
		return f.UnimplementedRecoveryServer.Survey(ctx, r)
	}
	return f.survey, nil
}

// newFake starts a fake cluster and returns a shell that is connected to it.
func newFake(t *testing.T) (*fakeAdmin, *shell) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f := &fakeAdmin{addr: l.Addr().String()}
	g := grpc.NewServer()
	adminpb.RegisterAdminServer(g, f)
	adminpb.RegisterCopiesServer(g, &f.replicas)
	adminpb.RegisterRecoveryServer(g, &f.recovery)
	var running sync.WaitGroup
	running.Go(func() { _ = g.Serve(l) })
	t.Cleanup(func() { g.Stop(); running.Wait() })
	return f, &shell{t, f.addr}
}

// record records a request, and locks the fake until the returned function is called.
func (f *fakeAdmin) record(what string) func() {
	f.mu.Lock()
	f.requests = append(f.requests, what)
	return f.mu.Unlock
}

// progress returns the progress report of a node in the fake cluster.
func progress(id uint64, s metapb.NodeStanding) *adminpb.NodeProgress {
	return &adminpb.NodeProgress{Status: &adminpb.NodeStatus{
		Node: &metapb.NodeDescriptor{NodeId: id, Address: "10.0.0.1:7001", NewestVersion: uint64(version.Newest)},
		Live: true, Standing: s,
		Replicas: 100, Leaders: 30,
	}}
}

func (f *fakeAdmin) find(id uint64) *adminpb.NodeProgress {
	for _, n := range f.nodes {
		if n.GetStatus().GetNode().GetNodeId() == id {
			return n
		}
	}
	return nil
}

// Status implements the service.
func (f *fakeAdmin) Status(
	_ context.Context, r *adminpb.StatusRequest,
) (*adminpb.StatusReply, error) {
	if r.GetOfNode() != 0 && f.own != nil {
		defer f.record("own status")()
		return f.own(r.GetOfNode()), nil
	}
	if r.GetLocalOnly() {
		return &adminpb.StatusReply{ClusterId: 7, AnsweredBy: 1}, nil
	}
	defer f.record("status")()
	if f.alone {
		reply := &adminpb.StatusReply{
			ClusterId: 7, AnsweredBy: 1, Problems: []string{"placement does not answer: n2 is away"},
		}
		for _, n := range f.nodes {
			reply.Nodes = append(reply.Nodes, n.GetStatus())
		}
		return reply, nil
	}
	reply := &adminpb.StatusReply{ClusterId: 7, AnsweredBy: 1, Ranges: 12, Tolerates: 1,
		ReplicationFactor: 3, Ready: true, PausedBy: f.paused,
		Collecting: f.collecting, MayLeave: f.mayLeave, Dormant: f.dormant}
	for _, n := range f.nodes {
		reply.Nodes = append(reply.Nodes, n.GetStatus())
	}
	return reply, nil
}

// Nodes implements the service. It calls change before each reply.
func (f *fakeAdmin) Nodes(
	context.Context, *adminpb.NodesRequest,
) (*adminpb.NodesReply, error) {
	defer f.record("nodes")()
	f.polls++
	if f.change != nil {
		f.change(f)
	}
	return &adminpb.NodesReply{Nodes: f.nodes}, nil
}

// SetStanding implements the service.
func (f *fakeAdmin) SetStanding(
	_ context.Context, r *adminpb.SetStandingRequest,
) (*adminpb.SetStandingReply, error) {
	defer f.record(health.MembershipName(r.GetStanding()))()
	var all []*adminpb.NodeProgress
	for _, id := range append(r.GetNodeIds(), r.GetNodeId()) {
		n := f.find(id)
		switch why := f.refuse[id]; {
		case id == 0:
		case n == nil:
			return nil, status.Errorf(codes.NotFound, "n%d is not a node of this cluster", id)
		case why != "":
			return nil, status.Error(codes.FailedPrecondition, why)
		default:
			all = append(all, n)
		}
	}
	for _, n := range all {
		n.Status.Standing = r.GetStanding()
	}
	if r.GetNodeId() != 0 {
		return &adminpb.SetStandingReply{Node: all[0]}, nil
	}
	return &adminpb.SetStandingReply{Nodes: all}, nil
}

// Operate implements the service.
func (f *fakeAdmin) Operate(
	_ context.Context, r *adminpb.OperateRequest,
) (*adminpb.OperateReply, error) {
	defer f.record("operate")()
	return f.operate(r)
}

// Operators implements the service.
func (f *fakeAdmin) Operators(
	_ context.Context, r *adminpb.OperatorsRequest,
) (*adminpb.OperatorsReply, error) {
	defer f.record("operators")()
	return f.operators(r), nil
}

// Explain implements the service.
func (f *fakeAdmin) Explain(
	_ context.Context, r *adminpb.ExplainRequest,
) (*adminpb.ExplainReply, error) {
	defer f.record("explain")()
	return f.explain(r)
}

// Pause implements the service.
func (f *fakeAdmin) Pause(
	_ context.Context, r *adminpb.PauseRequest,
) (*adminpb.PauseReply, error) {
	defer f.record("pause")()
	f.paused = ""
	if r.GetPaused() {
		f.paused = r.GetBy()
	}
	return &adminpb.PauseReply{Settings: &metapb.PlacementSettings{
		Paused: r.GetPaused(), PausedBy: f.paused,
	}}, nil
}

// GetRules implements the service.
func (f *fakeAdmin) GetRules(
	context.Context, *adminpb.GetRulesRequest,
) (*adminpb.GetRulesReply, error) {
	defer f.record("get rules")()
	return &adminpb.GetRulesReply{Rules: f.rules}, nil
}

// SetRules implements the service.
func (f *fakeAdmin) SetRules(
	_ context.Context, r *adminpb.SetRulesRequest,
) (*adminpb.SetRulesReply, error) {
	what := "set rules"
	if r.GetDryRun() {
		what = "try rules"
	}
	defer f.record(what)()
	if r.GetRules().GetVersion() != f.rules.GetVersion() {
		return nil, status.Errorf(codes.Aborted, "the rules have version %d by now, not %d",
			f.rules.GetVersion(), r.GetRules().GetVersion())
	}
	reply := f.setRules(r)
	if !r.GetDryRun() && len(reply.GetFaults()) == 0 {
		f.rules = r.GetRules()
		f.rules.Version++
		reply.Rules = f.rules
	}
	return reply, nil
}

// SplitRange implements the service.
func (f *fakeAdmin) SplitRange(
	_ context.Context, r *adminpb.SplitRangeRequest,
) (*adminpb.SplitRangeReply, error) {
	defer f.record("split range")()
	return f.split(r), nil
}

// ShowRange implements the service.
func (f *fakeAdmin) ShowRange(
	_ context.Context, r *adminpb.ShowRangeRequest,
) (*adminpb.ShowRangeReply, error) {
	defer f.record("show range")()
	info := f.ranges[r.GetRangeId()]
	if info == nil {
		return nil, status.Errorf(codes.NotFound, "no such range is known: r%d", r.GetRangeId())
	}
	return &adminpb.ShowRangeReply{Range: info}, nil
}

// fakeRange returns a range with replicas on n1 to n3.
func fakeRange(id uint64, start, end string) *adminpb.RangeInfo {
	d := &metapb.RangeDescriptor{
		RangeId: id, Generation: 9, Start: kv.UserKey(nil, []byte(start)),
		End: kv.UserKey(nil, []byte(end)),
	}
	for n := range uint64(3) {
		d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: n + 1, ReplicaId: n + 1})
	}
	return &adminpb.RangeInfo{
		Descriptor_: d, LeaderNode: 2,
		Stats: &metapb.RangeStats{Keys: 5, Versions: 6, KeyBytes: 1 << 20, ValueBytes: 30 << 20},
	}
}

// sentRules returns the rules that the command sends to the cluster for a rules file.
func sentRules(t *testing.T, file string) (set *metapb.RuleSet, err error) {
	t.Helper()
	f, s := newFake(t)
	var version struct{ Version uint64 }
	_ = json.Unmarshal([]byte(file), &version) // most files have no version
	f.rules = &metapb.RuleSet{Version: version.Version}
	sent := make(chan *metapb.RuleSet, 1)
	f.setRules = func(r *adminpb.SetRulesRequest) *adminpb.SetRulesReply {
		sent <- r.GetRules()
		return &adminpb.SetRulesReply{}
	}
	if code, _, errOut := s.run(file, "placement", "rules", "check", "-"); code != cli.ExitOK {
		return nil, errors.New(errOut)
	}
	return <-sent, nil
}

// ListRanges implements the service. It returns the ranges in ID order.
func (f *fakeAdmin) ListRanges(
	_ context.Context, r *adminpb.ListRangesRequest,
) (*adminpb.ListRangesReply, error) {
	defer f.record("list ranges")()
	reply := &adminpb.ListRangesReply{}
	for _, i := range f.ranges {
		d, end := i.GetDescriptor_(), string(r.GetEnd())
		if string(d.GetEnd()) > string(r.GetStart()) && (end == "" || string(d.GetStart()) < end) {
			reply.Ranges = append(reply.Ranges, i)
		}
	}
	slices.SortFunc(reply.Ranges, func(a, b *adminpb.RangeInfo) int {
		return int(a.GetDescriptor_().GetRangeId()) - int(b.GetDescriptor_().GetRangeId())
	})
	return reply, nil
}

// rangeOn returns a range with voters on the given nodes. The first claims to be the leader.
func rangeOn(id uint64, start, end []byte, nodes ...uint64) *adminpb.RangeInfo {
	d := &metapb.RangeDescriptor{RangeId: id, Start: start, End: end}
	for _, n := range nodes {
		d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: n, ReplicaId: n})
	}
	return &adminpb.RangeInfo{Descriptor_: d, LeaderNode: nodes[0]}
}
