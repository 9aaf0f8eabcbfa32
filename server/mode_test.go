package server

import (
	"errors"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func switchOf(t *testing.T, r *testNode) (*client.Client, func(metapb.Mode)) {
	c := r.open(t)
	s := mode.New(ops.Conn{Client: c, Timeout: wait.Timeout})
	return c, func(to metapb.Mode) {
		if err := s.Set(t.Context(), to, "a test", nil); err != nil {
			t.Fatal(err)
		}
	}
}

func TestEveryVerbHasARuleForEachMode(t *testing.T) {
	t.Parallel()
	r, _ := apiNode(t)
	c, set := switchOf(t, r)
	key, end, head := kv.UserKey(nil, []byte("k")), kv.UserKey(nil, []byte("l")), kv.KeyspaceHead("a")
	put := kv.Request{Verb: kv.VerbRun, Flags: kv.FlagCreate, Key: head,
		Value: keyspace.Encode(&pb.PutRequest{Key: key})}
	if _, err := keyspaces.Call(t.Context(), c, new(put), &pb.PutResponse{}); err != nil {
		t.Fatal(err)
	}
	set(mode.ReadWrite)
	const never = mode.Offline + 1
	table, list := r.n.table, []kv.Op{{Key: key}}
	now := r.n.clock.NowOrLast()
	rules := map[kv.Verb]struct {
		refusedFrom metapb.Mode
		kv.Request
	}{
		kv.VerbPut:            {mode.ReadOnly, kv.Request{}},
		kv.VerbDelete:         {mode.ReadOnly, kv.Request{}},
		kv.VerbCompareAndSwap: {mode.ReadOnly, kv.Request{Expect: kv.ExpectAbsent}},
		kv.VerbAdd:            {mode.ReadOnly, kv.Request{Value: []byte("1")}},
		kv.VerbDeleteRange:    {mode.ReadOnly, kv.Request{End: end, Timestamp: now}},
		kv.VerbIngest:         {mode.ReadOnly, kv.Request{End: end, Timestamp: now}},
		kv.VerbAtomic:         {mode.ReadOnly, kv.Request{Ops: list}},
		kv.VerbLock:           {mode.ReadOnly, kv.Request{Ops: list, Anchor: key}},
		kv.VerbCommit:         {mode.ReadOnly, kv.Request{Ops: list, Anchor: key}},
		kv.VerbRun:            {mode.ReadOnly, put},
		kv.VerbGet:            {mode.Offline, kv.Request{}},
		kv.VerbScan:           {mode.Offline, kv.Request{End: end}},
		kv.VerbAsk:            {mode.Offline, kv.Request{Key: head, Value: keyspace.SettingsQuery()}},
		kv.VerbKeepAlive:      {mode.Offline, kv.Request{Key: kv.SessionKey(1), Limit: 1000}},
		kv.VerbAbortRequest:   {mode.Offline, kv.Request{}},
		kv.VerbReadTimestamp:  {never, kv.Request{}},
		kv.VerbNodeTimestamp:  {never, kv.Request{End: end}},
		kv.VerbCollectClocks:  {never, kv.Request{}},
		kv.VerbChooseSnapshot: {never, kv.Request{Checks: []kv.Check{{Key: key}}}},
		kv.VerbNodeRead:       {never, kv.Request{Timestamp: now, Checks: []kv.Check{{Key: key}}}},
		kv.VerbExport:         {never, kv.Request{End: end}},
		kv.VerbMode:           {never, kv.Request{End: end}},
		kv.VerbRefresh:        {never, kv.Request{ExpectedVersion: now}},
		kv.VerbDecide:         {never, kv.Request{Ops: list}},
		kv.VerbResolve:        {never, kv.Request{}},
		kv.VerbQueryLock:      {never, kv.Request{}},
		kv.VerbHeartbeat:      {never, kv.Request{}},
		kv.VerbReserve:        {never, kv.Request{Ticket: 1, Flags: kv.FlagDone}},
	}
	for _, m := range []metapb.Mode{mode.ReadOnly, mode.Offline} {
		set(m)
		for i, verb := range slices.Repeat(kv.Verbs(), 2) { // the second get may be cached
			rule, ok := rules[verb]
			if !ok {
				t.Fatalf("%v has no rule", verb)
			}
			request, done := &rule.Request, make(chan *kv.Response, 1)
			request.Verb, request.Identity = verb,
				kv.Identity{Client: uint64(m), Sequence: uint64(i + 1), Floor: now}
			if request.Key == nil {
				request.Key = key
			}
			table.Submit(request, func(resp *kv.Response) { done <- resp })
			resp := wait.Receive(t, "the response", done)
			if resp.Code == kv.CodeInvalid || strings.Contains(resp.Message, "a test") != (m >= rule.refusedFrom) {
				t.Errorf("%v while %s: %+v", verb, m.Name(), resp)
			}
		}
		done := make(chan *kv.Response, 1)
		table.Submit(&kv.Request{Verb: kv.VerbGet, Flags: kv.FlagAnyCopy, Key: key, Timestamp: now},
			func(resp *kv.Response) { done <- resp })
		if resp := wait.Receive(t, "the response", done); (resp.Code == kv.CodeNotFound) != (m == mode.ReadOnly) {
			t.Errorf("a follower read while %s: %+v", m.Name(), resp)
		}
	}
}

func TestModesThroughThePublicAPI(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	_, set := switchOf(t, r)
	ctx := t.Context()
	set(mode.ReadWrite)
	_, issued := c.get("n")
	single := &apipb.CommitRequest{RequestId: "2", SingleUseId: true, Issued: issued,
		Writes: []*apipb.Write{addOf("n", 1)}}
	for _, request := range []*apipb.CommitRequest{addition("1", "n"), single} {
		first, err := c.Commit(ctx, request)
		set(mode.ReadOnly)
		if again, _ := c.Commit(ctx, request); err != nil || !proto.Equal(first, again) {
			t.Errorf("a repeated request got %v, and the first %v, %v", again, first, err)
		}
		if err := c.wantCode(apipb.Code_READ_ONLY, addition("refused", "n")); err != nil {
			t.Error(err)
		}
		set(mode.ReadWrite)
	}
	set(mode.Offline)
	wait.For(t, "the check of load balancers to fail", func() bool { return r.n.health.Err() != nil })
	set(mode.ReadWrite)
	if code := codeOf(c.Read(ctx, &apipb.ReadRequest{Keys: keysOf("n"),
		Snapshot: issued})); code != apipb.Code_VERSION_TOO_OLD {
		t.Errorf("a snapshot from before the cluster was offline got %v", code)
	}
	if err := errors.Join(c.wantCode(0, addition("refused", "n")), c.wantValue("n", "3")); err != nil {
		t.Error(err)
	}
}
