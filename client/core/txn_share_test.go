package core

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestWhichCommitsShareTheirAdditions(t *testing.T) {
	t.Parallel()
	user := func(key string) []byte { return kv.UserKey(nil, []byte(key)) }
	add, put := kv.Op{Key: user("a"), Add: true}, kv.Op{Key: user("b")}
	read := kv.Op{Key: user("a"), Add: true, Expect: kv.ExpectUnchanged}
	record := kv.Op{Key: kv.RequestRecordKey([]byte("id"))}
	for name, test := range map[string]struct {
		version version.Cluster
		ops     []kv.Op
		reads   []kv.Check
		want    bool
	}{
		"with a put":                 {version.SharedLocks, []kv.Op{add, put}, nil, true},
		"with a read":                {version.SharedLocks, []kv.Op{add}, []kv.Check{{Key: put.Key}}, true},
		"before finalize":            {version.SharedLocks - 1, []kv.Op{add, put}, nil, false},
		"a counter that was read":    {version.SharedLocks, []kv.Op{read, put}, nil, false},
		"an increment":               {version.SharedLocks, []kv.Op{add}, nil, false},
		"an increment with a record": {version.SharedLocks, []kv.Op{record, add}, nil, false},
	} {
		m := commit{Commit: &Commit{Reads: test.reads}, core: &Core{version: test.version}, ops: test.ops}
		if got := m.mayShare(); got != test.want {
			t.Errorf("%s: shares is %v", name, got)
		}
	}
}
