package rootcmd

import (
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// wantWords checks that out has each text, with any amount of space between its words.
func wantWords(t *testing.T, out string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		if !strings.Contains(strings.Join(strings.Fields(out), " "), text) {
			t.Errorf("no %q in:\n%s", text, out)
		}
	}
}

func TestStatusShowsDormantReplicas(t *testing.T) {
	t.Parallel()
	f, s := newFake(t)
	f.nodes = []*adminpb.NodeProgress{progress(1, 0), progress(2, 0), progress(3, 0)}
	before := s.want(cli.ExitOK, "", "status")
	n1, n2 := f.nodes[0].Status, f.nodes[1].Status
	change := func(do func()) { defer f.record("change")(); do() }
	change(func() { n1.Dormancy = &metapb.Dormancy{Loaded: 100, Limit: 200} })
	if out := s.want(cli.ExitOK, "", "status"); out != before {
		t.Errorf("without dormant ranges:\n%s\nwant:\n%s", out, before)
	}

	change(func() {
		f.dormant, n2.Unconfirmed = 9, 4
		n1.Dormancy = &metapb.Dormancy{Loaded: 3, Dormant: 9, Limit: 3, LoadsPerSecond: 2.5, OverLimit: true}
		n2.Dormancy = &metapb.Dormancy{Loaded: 4, Dormant: 8, Limit: math.MaxInt32}
		n1.Alarms = []*adminpb.Alarm{{Name: "replica_limit", Text: "exceeds --max-loaded-replicas"}}
	})
	wantWords(t, s.want(cli.ExitOK, "", "status"), "healthy 3 of 3", "0 leaderless, 9 dormant",
		"warning n1 exceeds --max-loaded-replicas", "note n2 is catching up: 4 dormant replicas",
		"VERSION LOADED DORMANT LOADS", "3 of 3 9 2.5/s n2", "live, catching up", "- 4 8 0.0/s n3")
	wantWords(t, s.want(cli.ExitOK, "", "health", "-o", "json"), `"health":"healthy"`, `"dormant":9,`,
		`"dormancy":{"loaded":3,"dormant":9,"limit":3,"loads_per_second":2.5,"over_limit":true}`,
		`"dormancy":{"loaded":4,"dormant":8,"loads_per_second":0},"unconfirmed":4`,
		`"kind":"replica_limit","severity":"warning"`)
}

func TestADormantRangeHasNoLeader(t *testing.T) {
	t.Parallel()
	f, s := newFake(t)
	f.nodes = []*adminpb.NodeProgress{progress(1, 0), progress(2, 0), progress(3, 0)}
	idle, stranded, lost := fakeRange(3, "b", "c"), fakeRange(4, "c", "d"), fakeRange(5, "d", "e")
	idle.Dormant, stranded.Dormant, stranded.LeaderNode, lost.Dormant = true, true, 0, true
	lost.Descriptor_.Replicas[0].NodeId, lost.Descriptor_.Replicas[2].NodeId = 8, 9
	f.ranges = map[uint64]*adminpb.RangeInfo{2: fakeRange(2, "a", "b"), 3: idle, 4: stranded, 5: lost}
	ls := []string{"ranges", "ls", "--start", "a", "--end", "e"}
	wantWords(t, s.want(cli.ExitOK, "", ls...), `"b" 9 n2 n1 n2* n3`, `"c" 9 dormant n1 n2 n3`,
		`"d" 9 dormant(unavailable) n1 n2 n3`, `"e" 9 dormant(unavailable) n8 n2 n9`)
	lines := strings.Split(s.want(cli.ExitOK, "", append(ls, "-o", "json")...), "\n")
	wantWords(t, lines[1], `"leader":0`, `"dormant":true`)
	wantWords(t, lines[2], `"dormant":true,"unavailable":true`)
	if strings.Contains(lines[0], "dormant") || strings.Contains(lines[1], "unavailable") {
		t.Errorf("as JSON: %q", lines)
	}
	wantWords(t, s.want(cli.ExitOK, "", "ranges", "show", "r2"), "generation 9, leader n2")
	wantWords(t, s.want(cli.ExitOK, "", "ranges", "show", "r3"), "generation 9, dormant: it elects")
	wantWords(t, s.want(cli.ExitOK, "", "ranges", "show", "r4"), "dormant and unavailable")
}

func TestCompletionSearchesOnlyTheFirstRanges(t *testing.T) {
	t.Parallel()
	f, s := newFake(t)
	f.ranges = map[uint64]*adminpb.RangeInfo{}
	for id := range uint64(12_000) {
		f.ranges[id+1] = fakeRange(id+1, fmt.Sprintf("%05d", id), fmt.Sprintf("%05d", id+1))
	}
	_, out := bare(t, "__completeNoDesc --timeout 1m --endpoints "+s.endpoints+" ranges show r1000")
	defer f.record("check")()
	if !strings.HasPrefix(out, "r1000\nr10000\nr10001\n:") || len(f.requests) != 2 {
		t.Errorf("got %q after the requests %q", out, f.requests)
	}
}

// A query for the replicas of a span would load them all.
func TestRecoverAllWaitsWithoutLoadingDormantRanges(t *testing.T) {
	t.Parallel()
	f, s := newFake(t)
	f.nodes = []*adminpb.NodeProgress{progress(2, 0), progress(3, 0)}
	f.own = func(uint64) *adminpb.StatusReply {
		return &adminpb.StatusReply{Nodes: []*adminpb.NodeStatus{{Dormancy: &metapb.Dormancy{Dormant: 1}}}}
	}
	f.recovery.survey = &adminpb.SurveyReply{Replicas: []*adminpb.SurveyedReplica{{Copy: fakeReplica(1, 7)}}}
	var polls, recovered atomic.Uint64
	f.replicas.list = func(r *adminpb.CopiesRequest) []*adminpb.RangeCopy {
		if string(r.GetEnd()) > " " {
			t.Errorf("queried the span up to %q", r.GetEnd())
		}
		if r.GetRangeId() != 0 || r.GetLeaderless() && polls.Add(1) > 2 {
			return []*adminpb.RangeCopy{fakeReplica(1, 7)}
		}
		return nil
	}
	f.replicas.settle = func(r *adminpb.SettleRequest) (*adminpb.SettleReply, error) {
		recovered.Store(r.GetRangeId())
		return &adminpb.SettleReply{Ranges: []uint64{r.GetRangeId()}}, nil
	}
	s.want(cli.ExitOK, "", "ranges", "recover", "--all", "--keep", "n1", "--gone", "n2,n3")
	if recovered.Load() != 7 {
		t.Error("r7 was skipped")
	}
}
