package dbfile

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/rbac"
)

type dbRecord struct {
	bucket     string
	key, value []byte
}

// database writes a file in the format of etcd's data directory, with one key at revision 2 and the
// given records.
func database(t *testing.T, records ...dbRecord) string {
	t.Helper()
	value, err := proto.Marshal(&mvccpb.KeyValue{Key: []byte("a"), CreateRevision: 2, ModRevision: 2})
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "db")
	db, err := bbolt.Open(path, fileMode, &bbolt.Options{NoSync: true})
	if err != nil {
		t.Fatal(err)
	}
	err = db.Update(func(tx *bbolt.Tx) error {
		for _, r := range append(records, dbRecord{bucketKey, revisionKey(2, 0), value}) {
			b, err := tx.CreateBucketIfNotExists([]byte(r.bucket))
			if err != nil {
				return err
			}
			if err := b.Put(r.key, r.value); err != nil {
				return err
			}
		}
		return nil
	})
	if err := errors.Join(err, db.Close()); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestBookkeepingRecordsOnlyRaiseTheRevision(t *testing.T) {
	t.Parallel()
	for name, r := range map[string]dbRecord{
		"--bump-revision":        {bucketKey, revisionKey(1000, 0), []byte{}},
		"a scheduled compaction": {bucketMeta, []byte(compactsAt), revisionKey(1000, 0)},
		"a finished compaction":  {bucketMeta, []byte(compactedAt), revisionKey(1000, 0)},
	} {
		c, err := readUnverified(database(t, r))
		if err != nil || c.Revision != 1000 || len(c.Keys) != 1 || len(c.Leases) != 0 {
			t.Errorf("%s: %+v, %v", name, c, err)
		}
	}
}

func TestAuthenticationDataIsCounted(t *testing.T) {
	t.Parallel()
	c, err := readUnverified(database(t,
		dbRecord{bucketAuth, []byte(authEnabled), []byte{1}},
		dbRecord{bucketUsers, []byte("root"), rbac.Marshal(&authpb.User{Name: []byte("root")})},
		dbRecord{bucketUsers, []byte("ann"), rbac.Marshal(&authpb.User{Name: []byte("ann")})},
		dbRecord{bucketRoles, []byte("root"), rbac.Marshal(&authpb.Role{Name: []byte("root")})},
	))
	if err != nil || !c.Auth.Enabled || len(c.Auth.Users) != 2 || c.Auth.Role("root") == nil ||
		len(c.Keys) != 1 {
		t.Errorf("%+v, %v", c, err)
	}
}

func TestATruncatedSnapshotIsRefused(t *testing.T) {
	t.Parallel()
	path, data := written(t)
	for size := len(data) - 1; size >= 0; size-- {
		// Truncate at every byte of the checksum, and at the sizes that look like a database with
		// or without a checksum.
		if size < len(data)-33 && size%4096 != 0 && size%4096 != 32 {
			continue
		}
		if err := os.Truncate(path, int64(size)); err != nil {
			t.Fatal(err)
		}
		if _, err := Read(path); err == nil {
			t.Errorf("%d of %d bytes are accepted", size, len(data))
		}
		if c, err := readUnverified(path); err == nil && len(c.Keys) != 8000 {
			t.Errorf("%d of %d bytes are read as %d keys", size, len(data), len(c.Keys))
		}
	}
}

func readUnverified(path string) (Contents, error) { return read(path, false) }
