package rpc

import (
	"reflect"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// withField returns a message with only its i-th field set. It uses reflection, so new fields are
// tested automatically.
func withField(t *testing.T, i int) multiraft.Message {
	t.Helper()
	m := multiraft.Message{Range: 7}
	var fill func(v reflect.Value)
	fill = func(v reflect.Value) {
		switch v.Kind() {
		case reflect.Bool:
			v.SetBool(true)
		case reflect.Int, reflect.Int32, reflect.Int64:
			v.SetInt(3)
		case reflect.Uint8, reflect.Uint32, reflect.Uint64:
			v.SetUint(3)
		case reflect.String:
			v.SetString("x")
		case reflect.Slice:
			v.Set(reflect.MakeSlice(v.Type(), 1, 1))
			fill(v.Index(0))
		case reflect.Struct:
			for j := range v.NumField() {
				fill(v.Field(j))
			}
		case reflect.Pointer:
			if v.Type() != reflect.TypeFor[*raftpb.Message]() {
				v.Set(reflect.New(v.Type().Elem()))
				fill(v.Elem())
				return
			}
			v.Set(reflect.ValueOf(&raftpb.Message{Type: raftpb.MsgApp.Enum()}))
		default:
			t.Fatalf("teach this test to fill a %v", v.Type())
		}
	}
	fill(reflect.ValueOf(&m).Elem().Field(i))
	return m
}

// A field that was added to the struct but not to the codec would be lost silently.
func TestEveryMessageFieldIsEncoded(t *testing.T) {
	t.Parallel()
	for i := range reflect.TypeFor[multiraft.Message]().NumField() {
		want := withField(t, i)
		frame, _, _ := messagesFrame(
			nil, 1, []multiraft.Message{want}, stampOf(1))
		env, _ := openFrame(frame)
		got, err := decodeMessages(env.payload)
		if err != nil {
			t.Fatalf("field %d: %v", i, err)
		}
		compare(t, got, []multiraft.Message{want})
	}
}

func TestExtendedPartsAreEncodedAndUnknownOnesRejected(t *testing.T) {
	t.Parallel()
	const extended = 1 << firstExtended
	for _, parts := range []uint64{0, partRaft, moreParts - 1, extended, extended<<40 | partAsk} {
		r := &reader{b: appendParts(nil, parts)}
		if got := r.parts(); got != parts || r.err != nil || len(r.b) > 0 {
			t.Errorf("parts %x were decoded as %x, %v", parts, got, r.err)
		}
	}
	unknown := uint64(1) << 63
	payload := appendParts([]byte{1, 0, 0, 0, 7}, unknown)
	if _, err := decodeMessages(payload); err == nil {
		t.Error("an unknown part was decoded")
	}
}

// follower configures a node to adopt its peers' versions, as package server does.
func follower(newest version.Cluster) func(*testNode) {
	return func(n *testNode) {
		n.newest = newest
		n.met = func(h *metapb.Hello) error {
			n.version.Store(max(n.version.Load(), uint64(h.GetProtocolMin())))
			return nil
		}
	}
}

// A peer learns of a raised version before it receives anything sent afterwards.
func TestARaisedVersionPrecedesLaterMessages(t *testing.T) {
	t.Parallel()
	book := newBook()
	a := startNode(t, book, 1, follower(version.Oldest+2))
	b := startNode(t, book, 2, follower(version.Oldest+2))
	a.send(2, 1)
	<-b.got
	for v := uint64(version.Oldest) + 1; v <= uint64(version.Oldest)+2; v++ {
		a.version.Store(v)
		a.send(2, ids.RangeID(v))
		if f := <-b.got; f.Messages[0].Range != ids.RangeID(v) || b.version.Load() != v {
			t.Fatalf("at version %d got a message of %v", b.version.Load(), f.Messages[0].Range)
		}
	}
	if len(a.lost) > 0 {
		t.Error("the stream was reopened")
	}
}

func TestAnOldBinaryIsRejectedInBothDirections(t *testing.T) {
	t.Parallel()
	book := newBook()
	current := startNode(t, book, 1, follower(version.Oldest))
	old := startNode(t, book, 2, func(n *testNode) { follower(version.Oldest - 1)(n); n.version.Store(1) })
	current.send(2, 1)
	old.send(1, 1)
	for _, n := range []*testNode{current, old} {
		select {
		case <-n.lost:
		case <-n.got:
			t.Fatalf("%v accepted the other node", n.id)
		case <-time.After(time.Minute):
			t.Fatalf("%v was not notified that its messages are lost", n.id)
		}
	}
	var refused *metapb.Hello
	idle := NewTransport(Config{Self: 1, OnOldPeer: func(h *metapb.Hello) { refused = h }})
	err := idle.handleHello(&metapb.Hello{NodeId: 2, ProtocolMin: 1, ProtocolMax: 1})
	if err == nil || !strings.Contains(err.Error(), "upgrade n2") || refused.GetNodeId() != 2 {
		t.Errorf("refused with %v", err)
	}
}
