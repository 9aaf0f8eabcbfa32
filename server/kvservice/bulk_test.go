package kvservice

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestBulkVerbsAreForClusterAdministrators(t *testing.T) {
	t.Parallel()
	refused := permissionsOf(t, map[string]access.Permissions{
		"": access.Read | access.Write, "a/": access.Admin | access.Read | access.Write,
	})
	admin := permissionsOf(t, map[string]access.Permissions{"": access.Admin | access.Read | access.Write})
	for _, v := range []kv.Verb{kv.VerbExport, kv.VerbIngest} {
		r := &kv.Request{Verb: v, Key: []byte("\x20a/"), End: []byte("\x20a0")}
		if bad := authorize(r, nil, refused); bad == nil || bad.Code != kv.CodeDenied {
			t.Errorf("%v from the administrator of a prefix: %v", v, bad)
		}
		if bad := authorize(r, nil, admin); bad != nil {
			t.Errorf("%v from a cluster administrator: %v", v, bad)
		}
	}
}
