package dbfile

import (
	"bytes"
	"encoding/binary"
	"errors"

	"go.etcd.io/bbolt"

	"github.com/flotilla-kv/flotilla/etcd/rbac"
)

func readAuth(tx *bbolt.Tx, s *rbac.State) error {
	s.Enabled = bytes.Equal(get(tx, bucketAuth, authEnabled), []byte{1})
	if revision := get(tx, bucketAuth, authRevision); len(revision) == 8 {
		s.Changes = max(binary.BigEndian.Uint64(revision), 1) - 1
	}
	each := func(bucket string, add func(value []byte) error) error {
		if b := tx.Bucket([]byte(bucket)); b != nil {
			return b.ForEach(func(_, value []byte) error { return add(value) })
		}
		return nil
	}
	return errors.Join(each(bucketUsers, s.AppendUser), each(bucketRoles, s.AppendRole))
}

// SetAuth writes the users and roles, without the secret. Call it at most once.
func (w *Writer) SetAuth(s *rbac.State) error {
	return w.db.Update(func(tx *bbolt.Tx) (err error) {
		put := func(bucket string, key, value []byte) {
			var b *bbolt.Bucket
			if err == nil {
				b, err = tx.CreateBucketIfNotExists([]byte(bucket))
			}
			if err == nil {
				err = b.Put(key, value)
			}
		}
		if s.Enabled {
			put(bucketAuth, []byte(authEnabled), []byte{1})
		}
		if s.Changes > 0 {
			put(bucketAuth, []byte(authRevision), binary.BigEndian.AppendUint64(nil, s.Revision()))
		}
		for _, u := range s.Users {
			put(bucketUsers, u.Name, rbac.Marshal(u))
		}
		for _, r := range s.Roles {
			put(bucketRoles, r.Name, rbac.Marshal(r))
		}
		return err
	})
}
