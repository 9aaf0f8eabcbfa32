package ranges

import (
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// loseOthers crashes n1 and n2, and waits until n3 has noticed.
func (w *world) loseOthers() *node {
	w.nodes[1].crash()
	w.nodes[2].crash()
	w.drop = nil
	w.tick(50)
	return w.nodes[3]
}

// surveyed returns all of the node's replicas, from pages of one.
func (n *node) surveyed() (all []*adminpb.SurveyedReplica) {
	start := []byte{kv.SystemPrefix}
	for ; start != nil; n.w.runUntilIdle() {
		from := start
		start = nil
		n.table.Survey(from, []byte{kv.EndPrefix}, 1, func(page []*adminpb.SurveyedReplica, next []byte) {
			all, start = append(all, page...), next
		})
	}
	return all
}

func (n *node) surveyOf(id ids.RangeID) *adminpb.SurveyedReplica {
	for _, r := range n.surveyed() {
		if r.Copy.Range.Descriptor_.RangeId == uint64(id) {
			return r
		}
	}
	return nil
}

// stepFor returns a step whose source is the node's replica of a range, if it has one.
func (n *node) stepFor(id ids.RangeID, pieces ...*adminpb.RebuildPiece) *adminpb.RebuildRequest {
	step := &adminpb.RebuildRequest{
		Pieces: pieces,
		Above:  &adminpb.SettleAbove{Generation: 1000, ReplicaId: 1000, Term: 1000, Settled: 1},
	}
	if r := n.surveyOf(id); r != nil {
		step.Source = &adminpb.RebuildSource{
			RangeId: uint64(id), Generation: r.Copy.Range.Descriptor_.Generation,
			LastIndex: r.LastIndex, LastTerm: r.LastTerm,
		}
	}
	return step
}

// whole returns the step that keeps all of a replica.
func (n *node) whole(id ids.RangeID) *adminpb.RebuildRequest {
	d := n.table.replica(id).descriptor()
	return n.stepFor(id, &adminpb.RebuildPiece{Start: d.Start, End: d.End, KeepsId: true})
}

func (n *node) rebuild(step *adminpb.RebuildRequest) error {
	result := errors.New("no answer")
	n.table.Rebuild(step, func(err error) { result = err })
	n.w.tick(5)
	return result
}

func userPiece(start, end string, keepsID bool) *adminpb.RebuildPiece {
	return &adminpb.RebuildPiece{Start: key(start), End: key(end), KeepsId: keepsID}
}

func (n *node) rebuildWhole(id ids.RangeID) error { return n.rebuild(n.whole(id)) }

// recoverWhole has the effect of rebuildWhole, but uses Table.Recover.
func (n *node) recoverWhole(id ids.RangeID) error {
	result, floor := errors.New("no answer"), above(1000)
	floor.RaiseThreshold = true
	n.table.Recover(id, floor, func(err error) { result = err })
	n.w.tick(5)
	return result
}

// resumeAfterFork restarts range 2 from a replica that missed a write, and returns the code with
// which a watch from that write's version continues.
func resumeAfterFork(t *testing.T, restart func(*node, ids.RangeID) error) kv.Code {
	w := threeNodes(t, nil)
	w.transfer(2, 1)
	kept := w.nodes[1].put("k", "kept")
	w.tick(5)
	w.isolate(3)
	lost := w.nodes[1].put("k", "lost")
	n := w.loseOthers()
	if closed := hlc.Timestamp(n.surveyOf(2).Closed); closed < kept || closed >= lost {
		t.Errorf("the survey promises %d, but the replica has %d and lacks %d", closed, kept, lost)
	}
	must(t, restart(n, 2))
	if got := n.get("k"); got != "kept" || n.put("k", "new") <= lost {
		t.Errorf("the key is %q, or its version repeats", got)
	}
	watch := n.table.Watch(&kv.Request{Key: key("a"), End: key("z"), Timestamp: lost}, func() {})
	defer watch.Stop()
	for range 10 {
		w.tick(1)
		if resp := watch.Next(1 << 20); resp != nil && (resp.Code != kv.CodeOK || len(resp.Rows) > 0) {
			return resp.Code
		}
	}
	t.Fatal("the watch returned nothing")
	return 0
}

func TestAWatchDoesNotContinueAcrossAnyRecovery(t *testing.T) {
	t.Parallel()
	if code := resumeAfterFork(t, (*node).rebuildWhole); code != kv.CodeBelowThreshold {
		t.Errorf("after Rebuild, a watch from a lost version returned code %d", code)
	}
	if code := resumeAfterFork(t, (*node).recoverWhole); code != kv.CodeBelowThreshold {
		t.Errorf("after Recover, a watch from a lost version returned code %d", code)
	}
}

// Parts of a replica become ranges of their own, with its unapplied writes. The rest is deleted, and
// can be given to an empty range.
func TestRebuildKeepsPartsOfAReplica(t *testing.T) {
	t.Parallel()
	for name, keepsID := range map[string]bool{"same ID": true, "new IDs": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := threeNodes(t, nil)
			w.transfer(2, 1)
			for _, k := range []string{"a", "h", "p"} {
				w.nodes[1].put(k, "applied")
			}
			w.tick(5)
			before := w.nodes[3].table.replica(2).state.Load()
			w.drop = func(_, to ids.NodeID, m *multiraft.Message) bool {
				if to == 3 && m.Range == 2 && m.Raft != nil {
					m.Raft.Commit = new(uint64(before.applied))
				}
				return false
			}
			for _, k := range []string{"b", "i", "q"} {
				w.nodes[1].put(k, "unapplied")
			}
			n := w.loseOthers()
			r := n.surveyOf(2)
			if r.LastIndex != uint64(before.applied)+3 || r.Closed != uint64(before.closed) {
				t.Fatalf("with three unapplied entries after %d, the survey is %v", before.applied, r)
			}
			must(t, n.rebuild(n.stepFor(2, userPiece("", "g", keepsID), userPiece("m", "z", false))))
			must(t, n.rebuild(n.stepFor(0, userPiece("g", "m", false))))
			for range 2 {
				wantRows(t, n, map[string]string{
					"a": "applied", "b": "unapplied", "h": "", "i": "", "p": "applied", "q": "unapplied",
				})
				if (n.table.replica(2) != nil) != keepsID || n.table.find(key("z")) != nil {
					t.Errorf("the node has %v", n.surveyed())
				}
				w.check()
				n.crash()
				n.restart()
				w.tick(20)
			}
		})
	}
}

func TestRebuildRefusesAStaleStep(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.transfer(2, 1)
	w.nodes[1].put("k", "v")
	w.tick(5)
	n := w.nodes[3]
	if err := n.rebuild(n.whole(2)); !errors.Is(err, ErrChanged) {
		t.Errorf("a replica with a leader: %v", err)
	}
	w.loseOthers()
	behind, outside := n.whole(2), n.whole(2)
	behind.Source.LastIndex--
	outside.Pieces[0].Start = []byte{kv.SessionPrefix}
	for step, want := range map[*adminpb.RebuildRequest]error{
		behind: ErrChanged, outside: ErrRefused, n.stepFor(0, userPiece("a", "z", false)): ErrChanged,
	} {
		if err := n.rebuild(step); !errors.Is(err, want) {
			t.Errorf("%v: %v", step, err)
		}
	}
	step := n.whole(2)
	must(t, n.rebuild(step))
	if err := n.rebuild(step); !errors.Is(err, ErrChanged) {
		t.Errorf("a repeated step: %v", err)
	}
	wantRows(t, n, map[string]string{"k": "v"})
}

// The right half is frozen for a merge that the left half's replica never saw.
func TestRebuildEndsAMerge(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.transfer(2, 1)
	_, d := w.split(2, "m")
	right := ids.RangeID(d.GetRangeId())
	w.transfer(right, 1)
	w.nodes[1].put("z", "right")
	w.tick(5)
	w.drop = func(_, to ids.NodeID, m *multiraft.Message) bool { return to == 3 && m.Range == 2 }
	w.merge(2, right)
	n := w.loseOthers()
	if !n.table.replica(right).state.Load().frozen() {
		t.Fatal("setup failed: n3 missed the freeze")
	}
	must(t, n.rebuild(n.stepFor(right, &adminpb.RebuildPiece{Start: d.Start, End: d.End})))
	must(t, n.rebuild(n.whole(2)))
	n.put("a", "left")
	wantRows(t, n, map[string]string{"a": "left", "z": "right"})
	w.check()
}

func TestAKeyspaceRepeatsNoRevisionAfterAnyRecovery(t *testing.T) {
	t.Parallel()
	for name, hold := range map[string]bool{"rebuilt": false, "held": true, "recovered": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t, nil)
			s.transfer(s.id, 1)
			kept, lost := &pb.PutResponse{}, &pb.PutResponse{}
			must(t, s.run(put("k", "kept"), kept))
			s.tick(5)
			s.isolate(3)
			must(t, s.run(put("k", "lost"), lost))
			n := s.loseOthers()
			must(t, n.rebuild(n.whole(1)))
			step := n.whole(s.id)
			if step.Pieces[0].Hold = hold; name == "recovered" {
				n.table.Recover(s.id, above(1000), func(err error) { must(t, err) })
				s.tick(5)
			} else {
				must(t, n.rebuild(step))
			}
			s.check()
			next := &pb.PutResponse{}
			if err := s.run(put("other", "v"), next); hold != (err != nil) {
				t.Fatalf("a put returned %v", err)
			} else if hold {
				return
			}
			got := s.get(&pb.RangeRequest{Key: []byte("k")})
			if next.Header.Revision <= lost.Header.Revision+1 || string(got.Kvs[0].Value) != "kept" {
				t.Errorf("after revision %d was lost, a put got %d, and a read %v", lost.Header.Revision, next.Header.Revision, got)
			}
			old := n.do(s.query(&pb.RangeRequest{Key: []byte("k"), Revision: lost.Header.Revision}))
			if keyspace.DecodeResponse(old.Value, &pb.RangeResponse{}) == nil {
				t.Error("the lost revision can be read")
			}
		})
	}
}

func TestRebuildTakesOnlyNewerRecordsFromTheBackup(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.transfer(1, 1)
	var records []*adminpb.CopyRow
	for i, k := range []string{"\x10same", "\x10with a newer version", "\x10x", "\x10y"} {
		req := w.nodes[1].putRequest("", "replica")
		req.Key = []byte(k)
		written := w.nodes[1].do(req).Timestamp
		records = append(records,
			&adminpb.CopyRow{Key: req.Key, Value: []byte("backup"), Version: uint64(written) + uint64(i)})
	}
	records[2].Version = 0 // counters
	records[3].Version, records[3].Value = 0, []byte("sorts higher")
	w.tick(5)
	n := w.loseOthers()
	step := n.whole(1)
	step.Records = records
	must(t, n.rebuild(step))
	for i, want := range []string{"replica", "backup", "replica", "sorts higher"} {
		if got := n.do(&kv.Request{Verb: kv.VerbGet, Key: records[i].Key}); string(got.Value) != want {
			t.Errorf("%q is %q, want %q", records[i].Key, got.Value, want)
		}
	}
	w.check()
}
