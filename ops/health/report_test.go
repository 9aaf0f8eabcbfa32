package health

import (
	"strings"
	"testing"
)

func TestANodeThatJustFellSilentIsSilentForLessThanASecond(t *testing.T) {
	t.Parallel()
	s := &Report{Ranges: 12, Tolerates: 0, Nodes: []Node{
		{ID: 1, Live: true}, {ID: 2, Live: true}, {ID: 3, SilentSeconds: 0.4},
	}, LiveNodes: 2, Problems: []string{"n3 does not answer n1: support between them has lapsed"}}
	s.classify(true)
	const want = "degraded  2 of 3 nodes live (n3 silent for <1s) · tolerates 0 more node failures"
	if got := s.Headline(); !strings.HasPrefix(got, want) {
		t.Errorf("headline: %s", got)
	}
	// The placement driver reports the same duration as "n3 silent for 3 s" on the next line.
	s.Nodes[2].SilentSeconds = 3.9
	if got := s.Headline(); !strings.Contains(got, "n3 silent for 3s") {
		t.Errorf("headline: %s", got)
	}
}

func TestAdviceForANodeThatOnlySendsNamesTheNetwork(t *testing.T) {
	t.Parallel()
	for silent, want := range map[float64]bool{0: false, 0.4: true, 42: false} {
		s := &Report{Nodes: []Node{{ID: 1, Live: true}, {ID: 2, Live: true}, {ID: 3, SilentSeconds: silent}}}
		if got := s.Advice(); strings.Contains(got, "the other nodes can reach it") != want {
			t.Errorf("silent for %v s: %s", silent, got)
		}
	}
}

func TestTheServiceSummaryGivesDormantRangesNoLeader(t *testing.T) {
	t.Parallel()
	s := &Report{Health: Degraded, Ranges: 12, Dormant: 9, Nodes: []Node{{ID: 1, Live: true}}}
	if got := s.ServiceSummary(); !strings.Contains(got, "or is dormant") {
		t.Errorf("summary: %s", got)
	}
}
