package kvservice

import (
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func isAdminVerb(v kv.Verb) bool {
	return v == kv.VerbRun || v == kv.VerbAsk || v == kv.VerbExport || v == kv.VerbIngest ||
		v == kv.VerbAbortRequest || v == kv.VerbMode
}

// userVerbs returns the verbs with which users access keys.
func userVerbs() []kv.Verb {
	return slices.DeleteFunc(kv.Verbs(), func(v kv.Verb) bool {
		return isAdminVerb(v) || v == kv.VerbCollectClocks
	})
}

// Nodes access keyspaces on behalf of clients that they have authorized. Users go through the etcd
// port.
func TestKeyspacesAreForNodes(t *testing.T) {
	t.Parallel()
	head := kv.KeyspaceHead("default")
	some := permissionsOf(t, map[string]access.Permissions{"a/": access.Admin | access.Read | access.Write})
	all := permissionsOf(t, map[string]access.Permissions{"": access.Admin | access.Read | access.Write})
	requests := []*kv.Request{
		{Verb: kv.VerbRun, Key: head}, {Verb: kv.VerbAsk, Key: head},
		{Verb: kv.VerbKeepAlive, Key: append(head[:len(head):len(head)], 'l')},
	}
	for _, r := range requests {
		if bad := authorize(r, nil, nil); bad != nil {
			t.Errorf("%v from a node: %v", r.Verb, bad)
		}
		if bad := authorize(r, nil, some); bad == nil || bad.Code != kv.CodeDenied {
			t.Errorf("%v from a user: %v", r.Verb, bad)
		}
		if bad := authorize(r, nil, all); bad != nil {
			t.Errorf("%v from an administrator: %v", r.Verb, bad)
		}
		r.Key = []byte("\x20a/k")
		if r.Verb != kv.VerbKeepAlive && authorize(r, nil, nil) == nil {
			t.Errorf("%v on a user key was accepted", r.Verb)
		}
	}
	end := kv.KeyspaceEnd(head)
	if AuthorizeWatch(1, head, end, nil) != nil || AuthorizeWatch(1, head, end, some) == nil ||
		AuthorizeWatch(1, head, append(end, 0), nil) == nil {
		t.Error("keyspace watches are not authorized like other requests")
	}
}
