package ranges

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
)

func TestUnknownFormatOrKindHaltsTheReplicaOnly(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	l.put("k", "v")
	h := l.table.replica(2).headerFor(logentry.Write)
	for i, change := range []func(b []byte){
		func(b []byte) { b[0] = 9 },
		func(b []byte) { b[1] = 99 },
		func(b []byte) { b[1] = byte(logentry.Replicas) },
	} {
		data := logentry.Encode(h, nil)
		change(data)
		r := l.table.replica(2)
		b := l.store.NewBatch()
		_, err := r.Apply(b, []*raftpb.Entry{{
			Index: new(uint64(r.state.Load().applied) + 1), Term: new(uint64(h.Term)), Data: data,
		}})
		b.Close()
		if !errors.Is(err, logentry.ErrUnknown) {
			t.Errorf("case %d: %v", i, err)
		}
	}
}

// Apply rejects a foreign term and changed bounds, but not a mere replica change.
func TestApplyRejectsAForeignTermAndChangedBounds(t *testing.T) {
	t.Parallel()
	d := &metapb.RangeDescriptor{RangeId: 2, Start: key("a"), End: key("m"), Generation: 4}
	s := &state{desc: d, bounds: descriptor.BoundsHash(d)}
	write := logentry.Header{Kind: logentry.Write, Term: 7, Generation: 4, Bounds: s.bounds}
	cases := []struct {
		name   string
		change func(h *logentry.Header)
		want   bool
	}{
		{"same", func(*logentry.Header) {}, true},
		{"foreign term", func(h *logentry.Header) { h.Term = 6 }, false},
		{"older generation, same bounds", func(h *logentry.Header) { h.Generation = 3 }, true},
		{"other bounds", func(h *logentry.Header) { h.Bounds++ }, false},
		{"threshold, older generation", func(h *logentry.Header) {
			h.Kind, h.Generation = logentry.GCThreshold, 3
		}, true},
		{"split of an older generation", func(h *logentry.Header) {
			h.Kind, h.Generation = logentry.Split, 3
		}, false},
		{"replicas of an older generation", func(h *logentry.Header) {
			h.Kind, h.Generation = logentry.Replicas, 3
		}, false},
		{"split", func(h *logentry.Header) { h.Kind = logentry.Split }, true},
	}
	for _, c := range cases {
		h := write
		c.change(&h)
		if got := s.accepts(h, 7, false); got != c.want {
			t.Errorf("%s: %v", c.name, got)
		}
	}
	foreign := write
	foreign.Term = 6
	if !s.accepts(foreign, 7, true) {
		t.Error("the planted bug has no effect")
	}
}

func TestDescriptorChangesRaiseGenerationsAndNeverReuseAnID(t *testing.T) {
	t.Parallel()
	d := &metapb.RangeDescriptor{
		RangeId: 2, Start: key("a"), End: key("z"), Generation: 1, NextReplicaId: 2,
		Replicas: []*metapb.Replica{{NodeId: 1, ReplicaId: 1}},
	}
	two, id, err := descriptor.WithLearner(d, 2)
	must(t, err)
	if id != 2 || two.GetNextReplicaId() != 3 || two.GetGeneration() != 2 || len(d.Replicas) != 1 {
		t.Fatalf("learner: %v", two)
	}
	if _, _, err := descriptor.WithLearner(two, 2); !errors.Is(err, ErrRefused) {
		t.Fatal("two replicas on a node")
	}
	joint, err := descriptor.WithRole(two, 2, roleLearner, roleIncoming)
	must(t, err)
	if !joint.IsJoint() || descriptor.LeaveJoint(joint).IsJoint() {
		t.Fatal("wrong joint configuration state")
	}
	gone, err := descriptor.WithoutLearner(two, 2)
	must(t, err)
	again, id, err := descriptor.WithLearner(gone, 2)
	must(t, err)
	if id != 3 || again.GetGeneration() != 4 {
		t.Fatalf("id %d is used twice: %v", id, again)
	}
	l, r := descriptor.Split(d, key("m"), 9)
	if l.GetGeneration() != 2 || r.GetGeneration() != 2 || r.GetRangeId() != 9 ||
		!bytes.Equal(l.GetEnd(), r.GetStart()) || !bytes.Equal(r.GetEnd(), d.GetEnd()) {
		t.Fatalf("halves %v, %v", l, r)
	}
	if descriptor.BoundsHash(l) == descriptor.BoundsHash(d) ||
		descriptor.BoundsHash(l) == descriptor.BoundsHash(r) {
		t.Fatal("different bounds are not distinguished")
	}
}

func TestRequestsThatAreWrongAreRefused(t *testing.T) {
	t.Parallel()
	w := oneNode(t, func(c *Config) { c.MaxValueBytes = 10 })
	n := w.nodes[1]
	big := bytes.Repeat([]byte("x"), kv.MaxKeyBytes+2)
	ops := func(keys ...string) (list []kv.Op) {
		for _, k := range keys {
			list = append(list, kv.Op{Key: key(k)})
		}
		return list
	}
	cases := []struct {
		code kv.Code
		req  kv.Request
	}{
		{kv.CodeUnknownVerb, kv.Request{Verb: 77, Key: key("a")}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbGet}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbGet, Key: []byte{1}}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbGet, Key: []byte{kv.EndPrefix}}},
		{kv.CodeTooLarge, kv.Request{Verb: kv.VerbPut, Key: key(string(big))}},
		{kv.CodeTooLarge, kv.Request{Verb: kv.VerbPut, Key: key("a"), Value: big}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbCompareAndSwap, Key: key("a")}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbScan, Key: key("b"), End: key("a")}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbScan, Key: key("b")}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbScan, Key: key("b"), End: []byte{0xff}}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbDeleteRange, Key: key("a"), End: key("b")}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbAtomic}},
		{kv.CodeInvalid, kv.Request{Verb: kv.VerbAtomic, Ops: ops("a", "a")}},
		{kv.CodeTooLarge, kv.Request{Verb: kv.VerbAtomic, Ops: make([]kv.Op, kv.MaxAtomicOps+1)}},
		{kv.CodeOK, kv.Request{Verb: kv.VerbAtomic, Ops: ops("a", "b")}},
	}
	for i, c := range cases {
		if resp := n.do(&c.req); resp.Code != c.code {
			t.Errorf("case %d: code %d (%s), want %d", i, resp.Code, resp.Message, c.code)
		}
	}
	// The first timestamp could come from a node with a fast clock. No clock could have issued the
	// second.
	for ahead, code := range map[time.Duration]kv.Code{
		kv.FutureVersion / 2: kv.CodeUnavailable, 2 * kv.FutureVersion: kv.CodeInvalid,
	} {
		far := hlc.New(n.table.cfg.Clock.Tolerated().Wall()+ahead.Milliseconds(), 0)
		wantCode(t, n.do(&kv.Request{Verb: kv.VerbGet, Key: key("a"), Timestamp: far}), code)
	}
}
