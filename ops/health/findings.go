package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// addProblem adds a problem that the tool has found itself.
func (s *Report) addProblem(kind finding.Kind, text string) {
	s.Problems = append(s.Problems, text)
	s.entries = append(s.entries, finding.Entry{Kind: kind, Text: text})
}

func (s *Report) addWarning(kind finding.Kind, text string, late bool, nodes ...uint64) {
	f := finding.New(kind, text, nodes...)
	f.Late = late
	s.Warnings, s.warnings = append(s.Warnings, text), append(s.warnings, f)
}

// has reports whether there is a problem of a kind.
func (s *Report) has(kind finding.Kind) bool {
	return slices.ContainsFunc(s.entries, func(e finding.Entry) bool { return e.Kind == kind })
}

// Observed is the evidence from the nodes' activity records (package observe).
type Observed struct {
	Findings []finding.Finding
	// Running lists the nodes that sent records. Resuming lists those of them that have just
	// started, or resumed after a pause.
	Running, Resuming []uint64
}

// With returns a copy of the report whose findings include the observed ones. They never change its
// Health.
func (s *Report) With(o Observed) *Report {
	merged := *s
	merged.running = slices.Concat(s.running, o.Running)
	merged.observed, merged.Nodes = o.Findings, slices.Clone(s.Nodes)
	for _, id := range o.Resuming {
		merged.noteResuming(id)
	}
	merged.diagnose()
	return &merged
}

// noteResuming explains the silence of a node that has just started or resumed: other nodes may not
// have reconnected to it yet.
func (s *Report) noteResuming(id uint64) {
	if n := s.node(id); !n.Live && !n.Decommissioned() && n.Refused == "" {
		n.ComingBack, n.NotHeardYet = true, false
	}
}

// diagnose sets Findings.
func (s *Report) diagnose() {
	late := finding.LateNodes(slices.Concat(s.warnings, s.observed))
	for i := range s.Nodes {
		n := &s.Nodes[i]
		// The responding node judges the links, so its own shortage makes others seem cut off.
		switch n.lateBecauseOf = 0; {
		case n.Live || n.Decommissioned() || n.Refused != "" || n.ReadOnly:
		case late[n.ID] != "":
			n.lateBecauseOf = n.ID
		case n.CutOff && !n.DiskStalled && late[s.AnsweredBy] != "":
			n.lateBecauseOf = s.AnsweredBy
		}
	}
	all := s.problemFindings(late)
	all = appendNew(all, s.observedFindings())
	all = finding.Explain(appendNew(all, s.warnings))
	s.setRemedies(all)
	s.Findings = all
}

func (s *Report) node(id uint64) *Node {
	if i := slices.IndexFunc(s.Nodes, func(n Node) bool { return n.ID == id }); i >= 0 {
		return &s.Nodes[i]
	}
	return &Node{Live: true}
}

func (s *Report) problemFindings(late map[uint64]finding.Kind) (all []finding.Finding) {
	for _, e := range s.entries {
		f, n := finding.New(e.Kind, e.Text), s.node(uint64(e.Node))
		if e.Node != 0 {
			f.Nodes = []uint64{uint64(e.Node)}
		}
		absent := e.Kind == finding.Down || e.Kind == finding.Link ||
			e.Kind == finding.Transition || e.Kind == finding.DiskStalled
		switch kind, _ := s.nodeStep(n); {
		case absent && n.lateBecauseOf != 0:
			f = finding.NewUnresponsive(e.Node, ids.NodeID(n.lateBecauseOf), late[n.lateBecauseOf])
		case e.Kind == finding.Down && kind != "": // the node's state tells why it is silent
			f.Kind = kind
		case e.Kind == finding.Down && n.ComingBack:
			f = finding.New(finding.Transition, fmt.Sprintf("n%d (%s) %s", n.ID, n.Address,
				finding.ComingBack), n.ID)
		}
		all = append(all, f)
	}
	return all
}

// observedFindings returns the findings from activity records that add to the status.
func (s *Report) observedFindings() (all []finding.Finding) {
	for _, f := range s.observed {
		if f.Kind == finding.Down && !s.node(f.Nodes[0]).Live {
			continue
		}
		if f.Severity == finding.Problem && s.Health == Healthy {
			f.Severity = finding.Warning
		}
		all = append(all, f)
	}
	return all
}

// appendNew appends the findings for whose kind and nodes the list has none yet.
func appendNew(list, more []finding.Finding) []finding.Finding {
	known := list
	for _, f := range more {
		if !slices.ContainsFunc(known, func(k finding.Finding) bool {
			return k.Kind == f.Kind && slices.Equal(k.Nodes, f.Nodes)
		}) {
			list = append(list, f)
		}
	}
	return list
}

// setRemedies supplies the remedies that depend on the state of the cluster.
func (s *Report) setRemedies(all []finding.Finding) {
	byKind, forNodes := s.nodeAdvice()
	for _, f := range all { // late nodes count as down for the ranges, so that is their remedy too
		if f.Kind == finding.Unresponsive && !slices.Contains(forNodes, f.Advice) {
			forNodes = append(forNodes, f.Advice)
		}
	}
	nodes := strings.Join(forNodes, "; ")
	backups, restores := s.backupAdvice()
	for i := range all {
		f := &all[i]
		switch f.Kind {
		case finding.QuorumLost:
			f.Advice = joinSteps(nodes, s.recoveryAdvice())
		case finding.Recovering:
			f.Advice = s.recoveryAdvice()
		case finding.NoDriver, finding.Leaderless, finding.Gap, finding.UnderReplicated:
			f.Advice = cmp.Or(nodes, f.Advice) // these are symptoms if any node is in trouble
		case finding.Backup:
			f.Advice = backups
		case finding.Restore:
			f.Advice = restores
		default:
			f.Advice = cmp.Or(byKind[f.Kind], f.Advice)
		}
	}
}

// joinSteps joins the steps that are not empty.
func joinSteps(steps ...string) string {
	return strings.Join(slices.DeleteFunc(steps, func(s string) bool { return s == "" }), "; ")
}
