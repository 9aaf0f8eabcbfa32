package dbfile

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// Writer writes a snapshot that etcd can restore. The snapshot has a single revision, and all
// earlier ones appear compacted.
type Writer struct {
	path string
	db   *bbolt.DB
	keys uint64 // number of keys written
}

// Create starts a snapshot at the given revision.
func Create(path string, revision int64) (*Writer, error) {
	db, err := bbolt.Open(path, fileMode, &bbolt.Options{NoSync: true, NoFreelistSync: true})
	if err != nil {
		return nil, fmt.Errorf("write %s: %w", path, err)
	}
	err = db.Update(func(tx *bbolt.Tx) error {
		for _, name := range []string{bucketKey, bucketMeta, bucketLease} {
			if _, err := tx.CreateBucketIfNotExists([]byte(name)); err != nil {
				return err
			}
		}
		return tx.Bucket([]byte(bucketMeta)).Put([]byte(compactedAt), revisionKey(revision, 0))
	})
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return &Writer{path: path, db: db}, nil
}

// Add writes keys in any order. Each key must be added only once.
func (w *Writer) Add(list []*mvccpb.KeyValue) error {
	return w.db.Update(func(tx *bbolt.Tx) error {
		for _, kv := range list {
			value, err := proto.Marshal(kv)
			if err != nil {
				return err
			}
			// The sub revision distinguishes the keys of one revision.
			err = tx.Bucket([]byte(bucketKey)).Put(revisionKey(kv.ModRevision, w.keys), value)
			if err != nil {
				return err
			}
			w.keys++
		}
		return nil
	})
}

// Abort closes an incomplete file. The caller must remove it.
func (w *Writer) Abort() error { return w.db.Close() }

// Close writes the leases and the checksum, and closes the file.
func (w *Writer) Close(leases map[int64]int64) (err error) {
	err = w.db.Update(func(tx *bbolt.Tx) error {
		for id, ttl := range leases {
			key := binary.BigEndian.AppendUint64(nil, uint64(id))
			if err := tx.Bucket([]byte(bucketLease)).Put(key, encodeLease(id, ttl)); err != nil {
				return err
			}
		}
		return nil
	})
	if err = errors.Join(err, w.db.Sync(), w.db.Close()); err != nil {
		return fmt.Errorf("write %s: %w", w.path, err)
	}
	f, err := os.OpenFile(w.path, os.O_RDWR, fileMode)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		return err
	}
	if _, err := f.Write(sum.Sum(nil)); err != nil {
		return err
	}
	return f.Sync()
}
