package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// setState requests a membership state until the cluster accepts it.
func (r *testNode) setState(t *testing.T, node uint64, want metapb.NodeStanding) {
	t.Helper()
	eventually(t, fmt.Sprintf("n%d becomes %v", node, want), func(ctx context.Context) error {
		reply, err := r.SetStanding(ctx,
			&adminpb.SetStandingRequest{NodeId: node, Standing: want})
		if got := reply.GetNode().GetStatus(); err == nil &&
			(got.GetStanding() != want || got.GetNode().GetNodeId() != node) {
			t.Errorf("setting n%d to %v returned %v", node, want, reply)
		}
		return err
	})
}

func (r *testNode) progress(ctx context.Context, node uint64) (*adminpb.NodeProgress, error) {
	reply, err := r.Nodes(ctx, &adminpb.NodesRequest{})
	if err != nil {
		return nil, err
	}
	for _, p := range reply.GetNodes() {
		if p.GetStatus().GetNode().GetNodeId() == node {
			return p, nil
		}
	}
	return nil, fmt.Errorf("n%d is not in the list", node)
}

func TestDrainUndrainAndDecommission(t *testing.T) {
	t.Parallel()
	const ranges = 6
	nodes := startNodes(t, 4)
	// The first node leads most ranges and runs the driver, so draining it must move both.
	first, asked := nodes[0], nodes[3]
	asked.split(t, ranges)
	asked.healthy(t, 3, 0)

	asked.setState(t, 1, drained)
	eventually(t, "n1 has transferred its leaders", func(ctx context.Context) error {
		p, err := asked.progress(ctx, 1)
		if err != nil || p.GetLeadersLeft() > 0 || first.leads() > 0 ||
			first.n.state() != drained {
			return fmt.Errorf("%v, leads %d, state %v: %w", p, first.leads(),
				first.n.state(), err)
		}
		return nil
	})
	// The drained node reports its own state, and keeps serving.
	own, err := first.Status(t.Context(), &adminpb.StatusRequest{LocalOnly: true})
	if err != nil || own.GetNodes()[0].GetStanding() != drained || !own.GetReady() {
		t.Fatalf("local status: %v, %v", own, err)
	}
	asked.setState(t, 1, active)
	eventually(t, "n1 learns that it is active", func(context.Context) error {
		if s := first.n.state(); s != active {
			return fmt.Errorf("its state is %v", s)
		}
		return nil
	})

	asked.setState(t, 1, decommissioning)
	wait.Receive(t, "n1 to exit", first.ended)
	if first.err != nil {
		t.Fatalf("n1 exited with %v, want a clean exit", first.err)
	}
	asked.healthy(t, 3, 1)

	again := run(t, first.cfg)
	<-again.ended
	if !errors.Is(again.err, ErrDecommissioned) {
		t.Fatalf("after a restart, n1 exited with %v", again.err)
	}

	// Only one recorded address is still valid. That member redirects n1 to the driver, at an
	// address that n1 does not know.
	first.remembersOnly(t, nodes[slices.IndexFunc(nodes, func(r *testNode) bool {
		return r != first && !r.n.table.Leads(systemID)
	})])
	late := run(t, first.cfg)
	wait.Receive(t, "n1 to exit despite its stale addresses", late.ended)
	if !errors.Is(late.err, ErrDecommissioned) {
		t.Fatalf("after a restart with stale addresses, n1 exited with %v", late.err)
	}
}

// remembersOnly rewrites a stopped node's registry so that only the address of other is valid.
func (r *testNode) remembersOnly(t *testing.T, other *testNode) {
	t.Helper()
	st, err := store.Open(store.Options{
		Dir: r.cfg.Data, CacheBytes: r.cfg.CacheBytes, Logger: r.cfg.Logger,
	})
	if err != nil {
		t.Fatal(err)
	}
	known, err := loadRegistry(st)
	if err == nil {
		for _, n := range known.GetNodes() {
			if n.Address = other.cfg.Listen; n.GetNodeId() != uint64(other.n.self) {
				n.Address = "127.0.0.1:1"
			}
		}
		var data []byte
		if data, err = proto.Marshal(known); err == nil {
			err = saveRegistry(st, data)
		}
	}
	if err := errors.Join(err, st.Close()); err != nil {
		t.Fatal(err)
	}
}

func TestPlacementSettingsSurviveADriverChange(t *testing.T) {
	t.Parallel()
	nodes := startNodes(t, 3)
	asked := nodes[2]
	asked.split(t, 5)
	asked.healthy(t, 3, 0)
	var rules *metapb.RuleSet
	eventually(t, "pause and set rules", func(ctx context.Context) error {
		paused, err := asked.Pause(ctx, &adminpb.PauseRequest{Paused: true, By: "a test"})
		if err != nil || !paused.GetSettings().GetPaused() {
			return fmt.Errorf("%v: %w", paused, err)
		}
		old, err := asked.GetRules(ctx, &adminpb.GetRulesRequest{})
		if err != nil {
			return err
		}
		reply, err := asked.SetRules(ctx, &adminpb.SetRulesRequest{Rules: &metapb.RuleSet{
			Version: old.GetRules().GetVersion(),
			Rules: append(slices.Clone(old.GetRules().GetRules()),
				&metapb.Rule{Name: "single", Prefix: []byte("k03x"), Replicas: 1}),
		}})
		if rules = reply.GetRules(); err != nil || len(reply.GetFaults()) > 0 {
			return fmt.Errorf("faults %q: %w", reply.GetFaults(), err)
		}
		return nil
	})

	checkRefusals(t, asked)

	driver := uint64(0)
	eventually(t, "the driver moves to another node", func(ctx context.Context) error {
		r, err := asked.ShowRange(ctx, &adminpb.ShowRangeRequest{RangeId: 1})
		if err != nil {
			return err
		}
		if driver == 0 {
			driver = r.GetRange().GetLeaderNode()
		} else if now := r.GetRange().GetLeaderNode(); now != 0 && now != driver {
			return nil
		}
		_, err = asked.TransferLeader(ctx,
			&adminpb.TransferLeaderRequest{RangeId: 1, ToNode: driver%3 + 1})
		return fmt.Errorf("n%d is still the driver: %w", driver, err)
	})
	// The first request waits for the new driver, so its reply has no gaps.
	list, err := asked.ListRanges(t.Context(), &adminpb.ListRangesRequest{})
	if gap := untiled(list.GetRanges()); err != nil || gap != "" {
		t.Errorf("right after the change: %s, %v", gap, err)
	}
	eventually(t, "the new driver has the settings", func(ctx context.Context) error {
		s, err := asked.Status(ctx, &adminpb.StatusRequest{})
		if err != nil || !strings.Contains(s.GetPausedBy(), "a test") {
			return fmt.Errorf("paused by %q: %w", s.GetPausedBy(), err)
		}
		got, err := asked.GetRules(ctx, &adminpb.GetRulesRequest{})
		if err != nil || got.GetRules().GetVersion() != rules.GetVersion() {
			return fmt.Errorf("rules %v, want %v: %w", got, rules, err)
		}
		return nil
	})
}

// checkRefusals checks that invalid requests are rejected with a reason and change nothing. It
// requires three nodes and three replicas per range.
func checkRefusals(t *testing.T, r *testNode) {
	t.Helper()
	ctx := t.Context()
	before, err := r.ListRanges(ctx, &adminpb.ListRangesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	last := before.GetRanges()[len(before.GetRanges())-1].GetDescriptor_().GetRangeId()
	operate := func(id uint64, what *adminpb.OperateRequest) error {
		what.RangeId = id
		_, err := r.Operate(ctx, what)
		return err
	}
	relocate := func(id uint64, nodes ...uint64) error {
		return operate(id, &adminpb.OperateRequest{What: &adminpb.OperateRequest_Relocate{
			Relocate: &adminpb.Relocate{Nodes: nodes},
		}})
	}
	merge := func(id uint64) error {
		return operate(id, &adminpb.OperateRequest{What: &adminpb.OperateRequest_Merge{
			Merge: &adminpb.MergeWith{},
		}})
	}
	stand := func(node uint64, want metapb.NodeStanding) error {
		_, err := r.SetStanding(ctx, &adminpb.SetStandingRequest{NodeId: node, Standing: want})
		return err
	}
	explain := func(id uint64) error {
		_, err := r.Explain(ctx, &adminpb.ExplainRequest{RangeId: id})
		return err
	}
	for name, c := range map[string]struct {
		ask     func() error
		code    codes.Code
		mention string
	}{
		"fewer nodes than replicas":   {func() error { return stand(2, decommissioning) }, codes.FailedPrecondition, "n2"},
		"a duplicate node":            {func() error { return relocate(last, 1, 2, 2) }, codes.FailedPrecondition, "n2"},
		"relocate to an unknown node": {func() error { return relocate(last, 1, 2, 77) }, codes.NotFound, "n77"},
		"drain an unknown node":       {func() error { return stand(77, drained) }, codes.NotFound, "n77"},
		"merge the last range":        {func() error { return merge(last) }, codes.FailedPrecondition, ""},
		"merge the system range":      {func() error { return merge(1) }, codes.FailedPrecondition, ""},
		"merge an unknown range":      {func() error { return merge(999) }, codes.NotFound, "r999"},
		"explain an unknown range":    {func() error { return explain(999) }, codes.NotFound, "r999"},
	} {
		err := c.ask()
		if status.Code(err) != c.code || !strings.Contains(err.Error(), c.mention) {
			t.Errorf("%s: %v, want %v that mentions %q", name, err, c.code, c.mention)
		}
	}
	rules, err := r.GetRules(ctx, &adminpb.GetRulesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	reply, err := r.SetRules(ctx, &adminpb.SetRulesRequest{Rules: &metapb.RuleSet{
		Version: rules.GetRules().GetVersion(),
		Rules:   []*metapb.Rule{{Name: "default", Replicas: 2}},
	}})
	if err != nil || len(reply.GetFaults()) == 0 {
		t.Errorf("two replicas: %v, %v", reply, err)
	}

	_, err = r.SetRules(ctx, &adminpb.SetRulesRequest{Rules: &metapb.RuleSet{
		Rules: []*metapb.Rule{{Name: "default", Replicas: 3}},
	}})
	if status.Code(err) != codes.Aborted || !strings.Contains(err.Error(), "before any were set") {
		t.Errorf("rules based on a stale version: %v", err)
	}

	after, err := r.ListRanges(ctx, &adminpb.ListRangesRequest{})
	if err != nil || len(after.GetRanges()) != len(before.GetRanges()) {
		t.Errorf("the range count changed from %d to %d, %v", len(before.GetRanges()),
			len(after.GetRanges()), err)
	}
	now, err := r.GetRules(ctx, &adminpb.GetRulesRequest{})
	if err != nil || now.GetRules().GetVersion() != rules.GetRules().GetVersion() {
		t.Errorf("rules changed from %v to %v, %v", rules, now, err)
	}
	all, err := r.Nodes(ctx, &adminpb.NodesRequest{})
	for _, p := range all.GetNodes() {
		if p.GetStatus().GetStanding() != active {
			t.Errorf("a node was changed: %v", p)
		}
	}
	if err != nil || len(all.GetNodes()) != 3 {
		t.Errorf("%d nodes, %v", len(all.GetNodes()), err)
	}
}

func TestTheLastNodeIsNotDrained(t *testing.T) {
	t.Parallel()
	only := startNodes(t, 1)[0]
	eventually(t, "refused", func(ctx context.Context) error {
		_, err := only.SetStanding(ctx, &adminpb.SetStandingRequest{NodeId: 1, Standing: drained})
		if err == nil {
			t.Fatal("the only node was drained")
		}
		if status.Code(err) != codes.FailedPrecondition {
			return err
		}
		return nil
	})
	if only.n.state() != active {
		t.Error("the node's state has changed")
	}
}

func TestTheDriversNodeExportsPlacementMetrics(t *testing.T) {
	t.Parallel()
	only := startNodes(t, 1)[0]
	eventually(t, "paused", func(ctx context.Context) error {
		_, err := only.Pause(ctx, &adminpb.PauseRequest{Paused: true, By: "a test"})
		return err
	})
	page, err := http.Get("http://" + only.cfg.HTTP + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer page.Body.Close()
	text, err := io.ReadAll(page.Body)
	if err != nil || page.StatusCode != http.StatusOK {
		t.Fatalf("%s, %v: %s", page.Status, err, text)
	}
	for _, line := range []string{
		"flotilla_placement_drives 1",
		"flotilla_placement_paused 1",
		"flotilla_placement_ranges 2",
		`flotilla_placement_operators_begun_total{kind="repair"} 0`,
		`flotilla_placement_operators_failed_total{kind="request"} 0`,
		`flotilla_placement_node_leaders{node="n1"} 2`,
		`flotilla_placement_node_receiving{node="n1"} 0`,
		"flotilla_node_standing 0",
		"flotilla_range_load_splits_total 0",
		"flotilla_range_merges_total 0",
	} {
		if !strings.Contains(string(text), "\n"+line+"\n") {
			t.Errorf("%s is not on the page", line)
		}
	}
	checkServed(t, string(text))
}

// checkServed checks that docs/reference/metrics.md has the type and description of every metric
// in a scrape.
func checkServed(t *testing.T, scrape string) {
	t.Helper()
	docs, err := os.ReadFile("../docs/reference/metrics.md")
	noErrors(t, err)
	for _, m := range regexp.MustCompile(`(?m)^# (?:HELP|TYPE) (flotilla_\w+) (.*)$`).FindAllStringSubmatch(scrape, -1) {
		_, row, _ := strings.Cut(string(docs), "\n| `"+m[1]+"` ")
		if row, _, _ = strings.Cut(row, "\n"); !strings.Contains(row, "| "+m[2]+" |") {
			t.Errorf("served, but not documented: %s", m[0])
		}
	}
}
