package health

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func threeNodes(problems ...finding.Entry) *adminpb.StatusReply {
	r := &adminpb.StatusReply{AnsweredBy: 1, Ranges: 9, Ready: true}
	for id := range uint64(3) {
		r.Nodes = append(r.Nodes, &adminpb.NodeStatus{
			Live: true, Node: &metapb.NodeDescriptor{NodeId: id + 1, Address: fmt.Sprint("db", id+1)},
		})
	}
	finding.Add(r, problems...)
	return r
}

func warn(r *adminpb.StatusReply, node int, name, text string) {
	n := r.Nodes[node-1]
	n.Alarms = append(n.Alarms, &adminpb.Alarm{Name: name, Text: text, Late: finding.Kind(name).ShortOfCPU()})
}

// wantFindings also checks that the advice includes every remedy.
func wantFindings(t *testing.T, s *Report, want ...finding.Kind) {
	t.Helper()
	var got []finding.Kind
	for _, f := range s.Findings {
		if got = append(got, f.Kind); f.Advice == "" || !strings.Contains(s.Advice(), f.Advice) {
			t.Errorf("the remedy of %+v is not part of %q", f, s.Advice())
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %+v, want %v", s.Findings, want)
	}
}

func TestFindingsComeWorstFirstWithTheirRemedies(t *testing.T) {
	t.Parallel()
	r := threeNodes(
		finding.Entry{Kind: finding.UnderReplicated, Text: "a"},
		finding.Entry{Kind: finding.Down, Node: 2, Text: "b"},
		finding.Entry{Kind: finding.Down, Node: 3, Text: "c"},
		finding.Entry{Kind: finding.QuorumLost, Text: "d"})
	r.Nodes[1].Live, r.Nodes[2].Live = false, false
	warn(r, 1, "slow_disk", "has a slow disk")
	observed := []finding.Finding{finding.New(finding.Down, "n2 does not answer", 2)}
	s := newReport(r, availability{}).With(Observed{Findings: observed})
	wantFindings(t, s, finding.QuorumLost, finding.Down, finding.Down, finding.UnderReplicated,
		finding.SlowDisk)
	if got := s.Findings[0].Advice; !strings.Contains(got, "flotilla recover --gone n2,n3") ||
		strings.Contains(s.Advice(), "ranges recover") {
		t.Errorf("the remedy is %q, and the advice %q", got, s.Advice())
	}
}

func TestAShortageOfCPUTimeBlamesNothingElse(t *testing.T) {
	t.Parallel()
	for _, kind := range []finding.Kind{finding.Starved, finding.Throttled} {
		for _, short := range []int{1, 2} { // the responding node, or the one that seems cut off
			r := threeNodes(
				finding.Entry{Kind: finding.Down, Node: 2, Text: "n2 silent for 4 s"},
				finding.Entry{Kind: finding.Link, Node: 2, Text: "is the network between them cut?"},
				finding.Entry{Kind: finding.UnderReplicated, Text: "9 of 9 ranges under-replicated"})
			r.Nodes[1].Live, r.Nodes[1].CutOff = false, true
			warn(r, short, string(kind), "is short: "+kind.Remedy())
			warn(r, short, "slow_disk", "has a slow disk")
			warn(r, 3, "long_round_trip", "has a round trip of 1s: restart all nodes")
			alarms := r.Nodes[2].Alarms
			alarms[len(alarms)-1].Others = []uint64{uint64(short)}
			s := newReport(r, availability{})
			wantFindings(t, s, finding.Unresponsive, finding.UnderReplicated, kind)
			if s.Advice() != kind.Remedy() || strings.Contains(s.UnhealthyReason(nil), "cut") {
				t.Errorf("n%d is %s: %s", short, kind, s.UnhealthyReason(nil))
			}
		}
	}
}

func TestAShortageOfCPUTimeHidesNoStoppedNode(t *testing.T) {
	t.Parallel()
	r := threeNodes(finding.Entry{Kind: finding.Down, Node: 2, Text: "n2 silent for 40 s"})
	r.Nodes[1].Live = false
	warn(r, 1, "cpu_starved", "is starved")
	wantFindings(t, newReport(r, availability{}), finding.Down, finding.Starved)
}

func TestTheNetworkIsBlamedOnlyForANodeThatRunsThroughItsSilence(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		silent   float64
		unheard  bool
		resuming []uint64
		want     finding.Kind
	}{
		"cut off":                   {40, false, nil, finding.Link},
		"cut off, for unknown time": {0, false, []uint64{1}, finding.Link},
		"stopped since it answered": {1.5, false, nil, finding.Down},
		"restarted":                 {40, false, []uint64{3}, finding.Transition},
		"joined":                    {40, true, []uint64{3}, finding.Transition},
	} {
		t.Run(name, func(t *testing.T) {
			r := threeNodes(finding.Entry{Kind: finding.Down, Node: 3, Text: "n3 is silent"})
			r.Nodes[2].Live, r.Nodes[2].SilentSeconds, r.Nodes[2].Unheard = false, c.silent, c.unheard
			seen := Observed{Running: []uint64{1, 2, 3}, Resuming: c.resuming}
			wantFindings(t, newReport(r, availability{}).With(seen), c.want)

			// The same holds if the node answers only at its endpoint.
			s, own := newReport(r, availability{}), &adminpb.NodeStatus{AwakeSeconds: 600}
			if slices.Contains(c.resuming, 3) {
				own.AwakeSeconds = 0.2
			}
			s.noteRunning(&adminpb.StatusReply{AnsweredBy: 3, Nodes: []*adminpb.NodeStatus{own}})
			wantFindings(t, s.With(Observed{}), c.want)
		})
	}
}

func TestAMildShortageOfCPUTimeHidesNoCutLink(t *testing.T) {
	t.Parallel()
	r := threeNodes(finding.Entry{Kind: finding.Link, Node: 2, Text: "is the network between them cut?"})
	r.Nodes[1].Live, r.Nodes[1].CutOff = false, true
	r.Nodes[1].Alarms = []*adminpb.Alarm{{Name: "cpu_starved"}}
	wantFindings(t, newReport(r, availability{}), finding.Link, finding.Starved)
}

func TestWarningsAndObservedFindingsLeaveAClusterHealthy(t *testing.T) {
	t.Parallel()
	r := threeNodes()
	warn(r, 1, "cpu_starved", "is starved")
	s := newReport(r, availability{}).With(Observed{Findings: []finding.Finding{
		finding.New(finding.Starved, "n1 is starved, by a later measurement", 1),
		finding.New(finding.Link, "n2 cannot hear n3", 2, 3),
	}})
	wantFindings(t, s, finding.Link, finding.Starved)
	if s.UnhealthyReason(nil) != "" || s.Findings[0].Severity != finding.Warning {
		t.Errorf("%q, with %+v", s.UnhealthyReason(nil), s.Findings)
	}
}
