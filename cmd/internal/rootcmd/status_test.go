package rootcmd

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// In every test case the leaders are on live nodes and still claim leadership, so health must be
// derived from the quorum.
func TestHealthDependsOnQuorum(t *testing.T) {
	t.Parallel()
	const works, unknown = "leader: reads and writes work", "some reads and writes may fail"
	gone := func(n *adminpb.NodeStatus) { n.Live = false }
	unheard := func(n *adminpb.NodeStatus) { n.Live, n.Unheard = false, true }
	cut := func(n *adminpb.NodeStatus) { n.Live, n.CutOff = false, true }
	hangs := func(n *adminpb.NodeStatus) { n.Live, n.DiskStalled = false, true }
	refused := func(n *adminpb.NodeStatus) { n.Live, n.Refused = false, "an old store" }
	type nodes map[uint64]func(*adminpb.NodeStatus)
	spread, three := [][]uint64{{1, 2, 3}, {1, 4, 5}}, [][]uint64{{1, 2, 3}, {1, 2, 3}}
	for name, x := range map[string]struct {
		away     nodes
		replicas [][]uint64 // nodes of the system range and the user range; nil if unknown
		health   string
		want     string
	}{
		"one of three":                   {nodes{3: gone}, three, "degraded", works},
		"two of three":                   {nodes{2: gone, 3: gone}, three, "unavailable", "2 of 12 ranges"},
		"two replicas of one range":      {nodes{4: gone, 5: gone}, spread, "unavailable", "1 of 12 ranges"},
		"one replica of each range":      {nodes{3: gone, 5: gone}, spread, "degraded", works},
		"two nodes without replicas":     {nodes{4: gone, 5: gone}, three, "degraded", works},
		"one down, one not yet reported": {nodes{2: gone, 3: unheard}, spread, "unavailable", "1 of 12 ranges"},
		"two partitioned":                {nodes{2: cut, 3: cut}, spread, "degraded", unknown + ": n2 cut off, n3 cut off"},
		"one partitioned":                {nodes{2: cut}, spread, "degraded", works},
		"two stalled disks":              {nodes{2: hangs, 3: hangs}, spread, "degraded", unknown},
		"one down, one rejected":         {nodes{2: gone, 3: refused}, spread, "unavailable", "1 of 12 ranges"},
		"only replica is down":           {nodes{5: gone}, [][]uint64{{1, 2, 3}, {5}}, "unavailable", "1 of 12 ranges"},
		"keys without a range":           {nodes{5: gone}, [][]uint64{{1, 2, 3}}, "unavailable", ""},
		"replicas unknown":               {nodes{5: gone}, nil, "degraded", unknown},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f, s := newFake(t)
			for n := range uint64(5) {
				f.nodes = append(f.nodes, progress(n+1, metapb.NodeStanding_NODE_STANDING_ACTIVE))
			}
			for n, change := range x.away {
				change(f.find(n).Status)
			}
			bounds := [][]byte{{kv.SystemPrefix}, {kv.UserPrefix}, {kv.EndPrefix}}
			f.ranges = map[uint64]*adminpb.RangeInfo{}
			for i, c := range x.replicas {
				f.ranges[uint64(i+1)] = rangeOn(uint64(i+1), bounds[i], bounds[i+1], c...)
			}
			out := s.want(cli.ExitOK, "", "status")
			if !strings.HasPrefix(out, x.health+" ") || !strings.Contains(out, x.want) ||
				strings.Contains(out, works) != (x.want == works) {
				t.Errorf("want %s, %q:\n%s", x.health, x.want, out)
			}
			if _, _, errOut := s.run("", "health"); !strings.Contains(errOut, x.health+" ") {
				t.Errorf("health, want %s: %s", x.health, errOut)
			}
		})
	}
}

// A range without a quorum is listed without a leader.
func TestRangesWithoutAMajorityHaveNoLeader(t *testing.T) {
	t.Parallel()
	f, s := newFake(t)
	for n := range uint64(5) {
		f.nodes = append(f.nodes, progress(n+1, metapb.NodeStanding_NODE_STANDING_ACTIVE))
	}
	f.find(2).Status.Live, f.find(3).Status.Live = false, false
	f.ranges = map[uint64]*adminpb.RangeInfo{
		2: rangeOn(2, []byte{kv.SystemPrefix}, []byte{kv.UserPrefix}, 1, 4, 5),
		3: rangeOn(3, []byte{kv.UserPrefix}, []byte{kv.EndPrefix}, 1, 2, 3),
	}
	code, out, errOut := s.run("", "ranges", "ls")
	if code != cli.ExitOK || !strings.Contains(out, "n1* n4 n5") || !strings.Contains(out, " n1 n2 n3") ||
		!strings.Contains(out, "none") || !strings.Contains(errOut, "1 of 2 ranges") {
		t.Errorf("exit %d:\n%s%s", code, out, errOut)
	}
	if out = s.want(cli.ExitOK, "", "ranges", "show", "r3"); !strings.Contains(out, "leader none") {
		t.Errorf("show: %s", out)
	}
	if out = s.want(cli.ExitOK, "", "ranges", "show", "r2"); !strings.Contains(out, "leader n1") {
		t.Errorf("show: %s", out)
	}
}

func TestStatusShowsNodeSupport(t *testing.T) {
	t.Parallel()
	node := func(id uint64, support *adminpb.NodeSupport) *adminpb.NodeStatus {
		return &adminpb.NodeStatus{
			Node: &metapb.NodeDescriptor{NodeId: id, NewestVersion: uint64(version.Newest)},
			Live: support != nil, Support: support,
		}
	}
	f, s := newFake(t)
	for _, n := range []*adminpb.NodeStatus{
		node(1, &adminpb.NodeSupport{
			LeasesHeld: 334, LeasesLed: 334, Campaigns: 12, Elections: 11, MayVote: true,
			ClockAheadSeconds: 0.6, CeilingsShort: true,
			Pairs: []*adminpb.SupportPair{
				{
					Peer: 2, Wanted: 334, SupportEpoch: 3<<32 | 17, SupportLeftSeconds: 0.2125,
					RoundTripSeconds: 0.0004567, Lapses: 4,
				},
				// n3 is unresponsive, so only n1's side of the support is known.
				{Peer: 3, PromiseEpoch: 1<<32 | 2, PromiseLeftSeconds: 0.1, WithdrawnExpired: 1},
			},
		}),
		node(2, &adminpb.NodeSupport{
			LeasesLed: 2, DiskStalled: true,
			Pairs: []*adminpb.SupportPair{{
				Peer: 1, PromiseEpoch: 3<<32 | 17, PromiseLeftSeconds: 0.22,
				WithdrawnLaterLife: 2, WithdrawnUnused: 1, Refused: 1,
			}, {
				// n3 has been dead for a long time; the remaining support is clamped at 0.
				Peer: 3, Wanted: 1, SupportEpoch: 2<<32 | 5, SupportLeftSeconds: -4711,
			}},
		}),
		node(3, nil),
	} {
		f.nodes = append(f.nodes, &adminpb.NodeProgress{Status: n})
	}
	out := s.want(cli.ExitOK, "", "status", "--leases")
	text := strings.Join(strings.Fields(out), " ")
	for _, want := range []string{
		"note n1 has no leases, so its reads need a quorum: its clock is 600ms behind the cluster's",
		"note n2 is not requesting support, because its disk is stalled",
		"note n2 is not voting yet",
		"n1 334 of 334 11 12 1 silent, 0 restarted",
		"n2 0 of 2 0 0 0 silent, 2 restarted, 1 unused",
		"SUPPORT BY EPOCH LEFT ROUND TRIP RANGES LAPSES WITHDRAWN",
		"n1 n2 3.17 213ms 457µs 334 4 3",
		"n2 n3 2.5 none",
		"n3 n1 1.2 100ms - - - 1",
	} {
		if !strings.Contains(text, want) {
			t.Errorf("status lacks %q:\n%s", want, out)
		}
	}
	if strings.Contains(text, "does not support") {
		t.Errorf("status shows an earlier rejected request although the promise is valid:\n%s", text)
	}
	out = s.want(cli.ExitOK, "", "status", "-o", "json")
	for _, want := range []string{
		`"node":2,"supports":1,"epoch":"3.17","left_seconds":0.2125,"round_trip_seconds":0.0004567`,
		`"node":3,"supports":2,"epoch":"2.5","left_seconds":0,`,
		`"leases_held":334`, `"ceilings_short":true`,
	} {
		if !strings.Contains(out, want) {
			t.Errorf("json lacks %s:\n%s", want, out)
		}
	}
}
