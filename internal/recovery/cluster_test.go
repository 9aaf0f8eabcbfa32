package recovery

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// After any history of splits, merges, moves and elections, and with arbitrarily stale survivors, a
// plan serves every key from one range, which has all writes that any survivor had and all that the
// plan promised. After any step, planning again yields the same ID.
func TestClusterPlanProperties(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		for range 5 {
			if err := checkRandomRecovery(t); err != nil {
				t.Fatal(err)
			}
		}
	})
}

func checkRandomRecovery(t *rapid.T) error {
	h := drawHistory(t)
	w, keys := drawWorld(t, h), modelKeys()
	keys = keys[:len(keys)-1]
	p, err := NewClusterPlan(w.survey(), nil)
	if lost := len(w.holders(keys[0])) == 0; lost != errors.Is(err, ErrNoSystemRange) || !lost && err != nil {
		return fmt.Errorf("the system range is lost: %v, but the plan returned: %v", lost, err)
	} else if lost {
		return nil
	}
	best := map[string]int{}
	for _, key := range keys {
		for _, r := range w.holders(key) {
			best[key] = max(best[key], count(h.writes[key], w.has[r][key]))
		}
	}
	approved := p.Plan
	approved.Started, w.recorded = 1, approved
	for !p.AllServed() {
		var steps []*adminpb.RebuildRequest
		for _, phase := range p.Steps(Contents{}) {
			steps = append(steps, rapid.Permutation(phase).Draw(t, "order")...)
		}
		for _, step := range steps[:rapid.IntRange(1, len(steps)).Draw(t, "interruption")] {
			if err := w.run(step); err != nil {
				return err
			}
		}
		if p, err = NewClusterPlan(w.survey(), nil); err != nil || p.Plan.Id != approved.Id {
			return fmt.Errorf("plan %v became %v: %v", approved, p, err)
		}
	}
	for _, key := range keys {
		span, holders := SpanAt(approved, []byte(key)), w.holders(key)
		promised := len(h.writes[key])
		if span != nil {
			promised = count(h.writes[key], KeptThrough(approved, span))
		} else {
			holders = slices.DeleteFunc(holders, func(r *replica) bool { return !r.Copy.Serves })
		}
		if len(holders) != 1 || !holders[0].Copy.Serves {
			return fmt.Errorf("%q is in %v", key, holders)
		}
		if kept := count(h.writes[key], w.has[holders[0]][key]); kept < max(best[key], promised) {
			return fmt.Errorf("%q keeps %d writes, but a survivor had %d and the plan promised %d", key, kept, best[key], promised)
		}
	}
	return nil
}

// fixture has the survivors n1 and n2, and the gone nodes n3 to n5. Range 1 serves.
func fixture() *world {
	w := &world{gone: []uint64{3, 4, 5}, has: map[*replica]map[string]uint64{}, nextID: 1000}
	system := w.place(1, 1, "\x10", "\x20", 1)
	system.Copy.Serves, descriptorOf(system).Replicas = true, []*metapb.Replica{{NodeId: 1}}
	return w
}

// place adds a replica of a range that has a voter on every node.
func (w *world) place(node, id uint64, start, end string, closed uint64) *replica {
	d := &metapb.RangeDescriptor{RangeId: id, Start: []byte(start), End: []byte(end), Generation: 1}
	for n := range uint64(modelNodes) {
		d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: n + 1})
	}
	return w.add(node, []entry{{desc: d, term: 1, at: closed}}, 0, 0)
}

func (w *world) plan(t *testing.T, backup *adminpb.RecoveryBackup) *ClusterPlan {
	t.Helper()
	p, err := NewClusterPlan(w.survey(), backup)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

type position struct{ applied, index, term uint64 }

// chosenNode returns the node from which a range continues, given the logs on n1 and n2.
func chosenNode(t *testing.T, logs ...position) uint64 {
	w := fixture()
	for i, at := range logs {
		r := w.place(uint64(i+1), 2, "\x20", "\x21", 1)
		r.Copy.Replica.Applied, r.LastIndex, r.LastTerm = at.applied, at.index, at.term
	}
	return w.plan(t, nil).Plan.Spans[0].NodeId
}

func TestTheBestLogIsChosen(t *testing.T) {
	t.Parallel()
	for name, logs := range map[string][]position{
		"longer":     {{5, 7, 2}, {5, 8, 2}},
		"later term": {{5, 9, 2}, {5, 6, 3}},
		"the later term's entries were overwritten": {{5, 6, 3}, {8, 8, 2}},
	} {
		if chosenNode(t, logs[0], logs[1]) != 2 || chosenNode(t, logs[1], logs[0]) != 1 {
			t.Errorf("%s: %v is not preferred to %v", name, logs[1], logs[0])
		}
	}
}

func TestThePlanIDChangesOnlyWithWhatMayBeLost(t *testing.T) {
	t.Parallel()
	id := func(change func(*world, *adminpb.RecoveryBackup)) string {
		w, backup := fixture(), &adminpb.RecoveryBackup{Timeline: 1, Checkpoint: 5}
		w.place(2, 2, "\x20", "\x21", 10)
		change(w, backup)
		return w.plan(t, backup).Plan.Id
	}
	type change = func(*world, *adminpb.RecoveryBackup)
	base := id(func(*world, *adminpb.RecoveryBackup) {})
	for name, same := range map[string]change{
		"writes to a serving range": func(w *world, _ *adminpb.RecoveryBackup) { w.replicas[0].Closed++ },
		"a campaign":                func(w *world, _ *adminpb.RecoveryBackup) { w.replicas[1].Copy.Replica.Term++ },
		"the order of --gone":       func(w *world, _ *adminpb.RecoveryBackup) { slices.Reverse(w.gone) },
	} {
		if id(same) != base {
			t.Errorf("%s changed the ID", name)
		}
	}
	for name, other := range map[string]change{
		"the closed timestamp": func(w *world, _ *adminpb.RecoveryBackup) { w.replicas[1].Closed-- },
		"the source":           func(w *world, _ *adminpb.RecoveryBackup) { w.replicas[1].Copy.NodeId = 1 },
		"the gone nodes":       func(w *world, _ *adminpb.RecoveryBackup) { w.gone = append(w.gone, 2) },
		"the checkpoint":       func(_ *world, b *adminpb.RecoveryBackup) { b.Checkpoint++ },
		"the timeline":         func(_ *world, b *adminpb.RecoveryBackup) { b.Timeline++ },
	} {
		if id(other) == base {
			t.Errorf("%s did not change the ID", name)
		}
	}
}

func TestUnsafeSurveysAreRefused(t *testing.T) {
	t.Parallel()
	user := func(s *Survey) *adminpb.RangeCopy { return s.Nodes[1].Replicas[0].Copy }
	for want, change := range map[string]func(*Survey){
		"n2 is not responding":           func(s *Survey) { s.Nodes[1] = &adminpb.SurveyReply{NodeId: 2, Error: "down"} },
		"n2 is a member, but was not":    func(s *Survey) { s.Nodes = s.Nodes[:1] },
		"n2 is listed in --gone, but it": func(s *Survey) { s.Gone = append(s.Gone, 2) },
		"still responding to n2":         func(s *Survey) { s.Nodes[1].Responding = []uint64{3} },
		"not a member":                   func(s *Survey) { s.Gone = append(s.Gone, 9) },
		"ranges diverged r2":             func(s *Survey) { user(s).Contest = &metapb.Contest{} },
		"cannot read the replica":        func(s *Survey) { user(s).Error = "bad" },
		"takes n3 for its leader":        func(s *Survey) { user(s).Range.LeaderNode = 3 },
		"takes n2 for its leader":        func(s *Survey) { user(s).Serves, user(s).Range.LeaderNode = true, 2 },
		"flotilla restore":               func(s *Survey) { s.Nodes[0].Replicas = nil },
		"n2 knows of n6": func(s *Survey) {
			s.Nodes[1].Known = []*metapb.NodeDescriptor{{NodeId: 6}}
		},
		"n2 knows of n7": func(s *Survey) {
			user(s).Range.Descriptor_.Replicas[4].NodeId = 7
		},
		"is catching up": func(s *Survey) {
			leader := proto.CloneOf(s.Nodes[0].Replicas[0])
			d := descriptorOf(leader)
			d.RangeId, d.Start, d.End, d.Generation = 2, []byte("\x20"), []byte("\x20m"), 2
			s.Nodes[0].Replicas = append(s.Nodes[0].Replicas, leader)
		},
	} {
		w := fixture()
		w.place(2, 2, "\x20", "\x21", 10)
		s := w.survey()
		change(s)
		if _, err := NewClusterPlan(s, nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q, got %v", want, err)
		}
	}
}

func TestALeaderlessRangeWithAQuorumGetsTime(t *testing.T) {
	t.Parallel()
	w := fixture()
	r := w.place(2, 2, "\x20", "\x21", 10)
	if w.plan(t, nil).Electing {
		t.Error("two of five voters count as a quorum")
	}
	descriptorOf(r).Replicas = descriptorOf(r).Replicas[:3]
	if !w.plan(t, nil).Electing {
		t.Error("two of three voters do not count as a quorum")
	}
}

func TestAnInterruptedPlanIsContinuedAtAnyTime(t *testing.T) {
	t.Parallel()
	w := fixture()
	w.place(1, 2, "\x20", "\x20m", 10)
	w.place(2, 3, "\x20m", "\x21", 20)
	first := w.plan(t, nil)
	first.Plan.Started, w.recorded = 1, first.Plan
	for _, step := range slices.Concat(first.Steps(Contents{})...) {
		if err := w.run(step); err != nil {
			t.Fatal(err)
		}
	}
	check := func(name string, spans int, abandoned bool, change func(*Survey)) {
		s := w.survey()
		s.Nodes[0].GcWindowMillis, s.Nodes[0].WallMillis = 1000, 1000
		change(s)
		p, err := NewClusterPlan(s, nil)
		if err != nil || len(p.Plan.Spans) != spans || (s.Abandoned() != "") != abandoned {
			t.Errorf("%s: abandoned: %q, plan %v: %v", name, s.Abandoned(), p, err)
		}
	}
	check("within the GC window", 2, false, func(*Survey) {})
	check("after it", 2, false, func(s *Survey) { s.Nodes[0].WallMillis++ })
	check("from the marker", 2, false, func(s *Survey) {
		for _, n := range s.Nodes {
			n.Plan, s.Marked = nil, first.Plan
		}
	})
	loseAnother := func(s *Survey) { s.Nodes, s.Gone = s.Nodes[:1], append(s.Gone, 2) }
	check("of release 0.3.0, with another gone node", 1, true, loseAnother)
	w.recorded.Command = "flotilla recover"
	check("with another gone node", 2, false, loseAnother)
	w.recorded.Finished = true
	check("finished", 0, false, func(s *Survey) { s.Nodes[0].WallMillis++ })
}

func TestADiskErrorNeverCostsAnIntactReplica(t *testing.T) {
	t.Parallel()
	w := fixture()
	damaged := w.place(1, 2, "\x20", "\x21", 11)
	w.place(2, 2, "\x20", "\x21", 10)
	s := w.survey()
	s.Nodes[0].Faults = []string{"corrupt table"}
	if p, err := NewClusterPlan(s, nil); err != nil || p.Plan.Spans[0].NodeId != 2 {
		t.Errorf("with equal logs, the plan is %v: %v", p, err)
	}
	damaged.LastIndex++
	if _, err := NewClusterPlan(s, nil); err == nil || !strings.Contains(err.Error(), "intact replica on n2") {
		t.Errorf("with a longer log on the damaged node: %v", err)
	}
	s.Nodes[1].Replicas = nil
	if p, err := NewClusterPlan(s, nil); err != nil || p.Plan.Spans[0].NodeId != 1 {
		t.Errorf("with no other replica, the plan is %v: %v", p, err)
	}
}

func TestARunningNodeIsRetriedAndNeverCalledGone(t *testing.T) {
	t.Parallel()
	s := fixture().survey()
	s.Nodes[1] = &adminpb.SurveyReply{NodeId: 2, Error: "timestamp too far ahead", Running: true}
	if err := s.Check(); !errors.Is(err, ErrChanging) || strings.Contains(err.Error(), "--gone") {
		t.Errorf("got %v", err)
	}
}

func TestKeyspacesBehindTheBackupAreHeld(t *testing.T) {
	t.Parallel()
	head := func(name string) string { return string(kv.KeyspaceHead(name)) }
	w := fixture()
	w.replicas = nil
	w.place(1, 1, "\x10", head("behind"), 10)
	w.place(1, 3, head("behind"), head("current"), 10)
	w.place(2, 4, head("current"), "\x20", 10) // it missed the creation of "new"
	w.place(2, 2, "\x20", "\x21", 30)
	backup := &adminpb.RecoveryBackup{Checkpoint: 20}
	contents := Contents{
		Records: []*adminpb.CopyRow{{Key: []byte("\x10p/rules")}},
		Keyspaces: []Keyspace{
			{[]byte(head("behind")), 11}, {[]byte(head("current")), 10}, {[]byte(head("new")), 12},
		},
	}
	p := w.plan(t, backup)
	if spans := p.Plan.Spans; !NeedsBackup(p.Plan, spans[0]) || KeptThrough(p.Plan, spans[0]) != 20 ||
		NeedsBackup(p.Plan, spans[3]) || KeptThrough(p.Plan, spans[3]) != 30 {
		t.Errorf("the bounds are not the later of the replica's and the backup's: %v", p.Plan)
	}
	p.Plan.Started, w.recorded = 1, p.Plan
	var held []string
	for i, step := range slices.Concat(p.Steps(contents)...) {
		system := step.GetSource().GetRangeId() == 1
		if system != (i == 0) || system != (len(step.Records) > 0) {
			t.Errorf("step %d is %v", i, step)
		}
		if !step.Above.GetMode().Recovering() {
			t.Errorf("step %d lets clients in before the write-back", i)
		}
		if step.Pieces[0].Hold {
			held = append(held, string(step.Pieces[0].Start))
		}
		if err := w.run(step); err != nil {
			t.Fatal(err)
		}
		if again := w.plan(t, backup).Plan; again.Id != p.Plan.Id {
			t.Errorf("after step %d, the plan is %v", i, again)
		}
	}
	if !slices.Equal(held, []string{head("behind"), head("new")}) || !w.plan(t, backup).AllServed() {
		t.Errorf("held %q, and left %v", held, w.replicas)
	}
}

func TestEveryStepCarriesTheNewestMode(t *testing.T) {
	w := fixture()
	w.place(1, 2, "\x20", "\x20a", 1).Copy.Mode = &metapb.RangeMode{Epoch: 1}
	w.place(2, 3, "\x20a", "\x20b", 1).Copy.Mode = &metapb.RangeMode{Epoch: 2}
	var epochs []uint64
	for _, step := range slices.Concat(w.plan(t, nil).Steps(Contents{})...) {
		epochs = append(epochs, step.Above.GetMode().GetEpoch())
	}
	if len(epochs) < 3 || slices.Min(epochs) != 2 { // the third range is empty
		t.Errorf("the steps have the epochs %v", epochs)
	}
}
