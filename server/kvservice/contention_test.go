package kvservice

import (
	"context"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func contendedKeys(t *testing.T, k *Service, perms *access.Set) (keys []string) {
	t.Helper()
	var records requestsServer
	k.cfg.Activity.Register(&records, func(context.Context) *access.Set { return perms })
	reply, err := records.HotKeys(t.Context(), &activitypb.HotKeysRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range reply.GetContended() {
		keys = append(keys, string(c.GetKey().GetKey()))
	}
	return keys
}

func TestOnlyTheKeyThatForcesARetryIsBlamed(t *testing.T) {
	t.Parallel()
	key := func(k string) []byte { return kv.UserKey(nil, []byte(k)) }
	ops := []kv.Op{
		{Key: key("new"), Expect: kv.ExpectAbsent}, {Key: key("updated"), Expect: kv.ExpectUnchanged},
	}
	checks := []kv.Check{{Key: key("from"), End: key("to")}, {Key: key("read")}}
	commit := kv.Request{Verb: kv.VerbLock, Ops: ops, Checks: checks}
	refresh := kv.Request{Verb: kv.VerbRefresh, Key: key("first"), Checks: checks, Timestamp: 1}
	snapshot := refresh
	snapshot.ExpectedVersion = snapshot.Timestamp
	swap := func(k []byte, e kv.Expect) kv.Request {
		return kv.Request{Verb: kv.VerbCompareAndSwap, Key: k, Expect: e}
	}
	for name, c := range map[string]struct {
		req       kv.Request
		code      kv.Code
		operation uint32
		want      []string
	}{
		"a key that exists":   {commit, kv.CodeConflict, 1, nil},
		"a locked key":        {commit, kv.CodeLocked, 1, []string{"new"}},
		"an updated key":      {commit, kv.CodeConflict, 2, []string{"updated"}},
		"a key that was read": {commit, kv.CodeConflict, 3, []string{"read"}},
		"a locked span":       {commit, kv.CodeLocked, 4, nil},
		"an abort":            {commit, kv.CodeLocked, 0, nil},
		"the only key":        {kv.Request{Verb: kv.VerbAtomic, Ops: ops[1:]}, kv.CodeConflict, 0, []string{"updated"}},
		"a changed span": {
			kv.Request{Verb: kv.VerbAtomic, Ops: ops[1:], Checks: checks[:1]}, kv.CodeConflict, 0, nil,
		},
		"a refresh's first key": {refresh, kv.CodeConflict, 1, []string{"first"}},
		"a refresh's span":      {refresh, kv.CodeConflict, 2, nil},
		"a refresh's last key":  {refresh, kv.CodeLocked, 3, []string{"read"}},
		"a reader's check":      {snapshot, kv.CodeConflict, 1, nil},
		"a lost swap":           {swap(key("k"), kv.ExpectVersion), kv.CodeConflict, 0, []string{"k"}},
		"a second insert":       {swap(key("k"), kv.ExpectAbsent), kv.CodeConflict, 0, nil},
		"an internal key":       {swap([]byte{kv.UserPrefix - 1, 'k'}, kv.ExpectVersion), kv.CodeConflict, 0, nil},
	} {
		k := New(Config{})
		p := &pending{stream: &stream{k: k, node: true}, request: &c.req}
		p.record(&kv.Response{Code: c.code, Operation: c.operation})
		if got := contendedKeys(t, k, nil); !slices.Equal(got, c.want) {
			t.Errorf("%s: the contended keys are %q, want %q", name, got, c.want)
		}
	}
}

func TestAUserSeesContentionOnlyOnKeysThatTheyMayRead(t *testing.T) {
	t.Parallel()
	k := New(Config{})
	for _, key := range []string{"read/k", "write/k", "other/k"} {
		k.cfg.Activity.Conflicted([]byte(key))
	}
	perms := permissionsOf(t, map[string]access.Permissions{"read/": access.Read, "write/": access.Write})
	if got := contendedKeys(t, k, perms); !slices.Equal(got, []string{"read/k"}) {
		t.Errorf("the user sees %q", got)
	}
}
