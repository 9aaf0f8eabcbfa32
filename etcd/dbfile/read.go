package dbfile

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"runtime/debug"
	"slices"
	"time"

	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// Errors returned by Read and Scan.
var (
	ErrNotEtcd = errors.New("the file is not an etcd snapshot (etcdctl snapshot save writes one)")
	ErrDamaged = errors.New("the snapshot is damaged or truncated: copy or save it again")
	ErrLocked  = errors.New(`the file is in use by a running etcd: save a snapshot with "etcdctl snapshot save"`)
	// ErrNoChecksum is returned for a database from etcd's data directory, and also for a snapshot
	// whose writer was killed. The two cannot be distinguished.
	ErrNoChecksum = errors.New("the file has no checksum, so it may be an incomplete snapshot")
)

const (
	// The size of every database is a multiple of sizeUnit, regardless of its page size.
	sizeUnit    = 512
	lockTimeout = time.Second
	// magic identifies a bbolt database. It follows the header of the first page, in the byte order
	// of the machine.
	magic       = 0xED0CDAED
	magicOffset = 16
)

// HasMagic reports whether a file that begins with head is a bbolt database.
func HasMagic(head []byte) bool {
	return len(head) >= magicOffset+4 && binary.NativeEndian.Uint32(head[magicOffset:]) == magic
}

// Read reads a snapshot at its newest revision, after verifying its checksum. It holds all keys and
// values in memory.
func Read(path string) (Contents, error) { return read(path, true) }

func read(path string, verify bool) (Contents, error) {
	newest := map[string]*mvccpb.KeyValue{}
	c, err := Scan(path, verify, func(kv *mvccpb.KeyValue, deleted bool) error {
		if newest[string(kv.Key)] = kv; deleted {
			delete(newest, string(kv.Key))
		}
		return nil
	})
	if err != nil {
		return Contents{}, err
	}
	c.Keys = slices.Collect(maps.Values(newest))
	sortByRevision(c.Keys)
	return c, nil
}

// VisitFunc receives one change of a key. It may keep kv.
type VisitFunc func(kv *mvccpb.KeyValue, deleted bool) error

// Scan is like Read, but passes all changes to visit, oldest first, instead of returning the keys.
// Unless verify is set, it ignores a missing or wrong checksum, as etcdutl does with
// --skip-hash-check. It still refuses a file that is shorter than its database.
func Scan(path string, verify bool, visit VisitFunc) (c Contents, err error) {
	size, hasSum, err := check(path, verify)
	if err != nil {
		return c, err
	}
	// The file is memory-mapped, so a corrupt page can point to any address.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			c, err = Contents{}, fmt.Errorf("%w (%v)", ErrDamaged, p)
		}
	}()
	db, err := bbolt.Open(path, fileMode, &bbolt.Options{ReadOnly: true, Timeout: lockTimeout})
	switch {
	case errors.Is(err, bbolterrors.ErrTimeout):
		return c, ErrLocked
	case err != nil:
		return c, fmt.Errorf("%w (%w)", ErrDamaged, err)
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	file, err := os.Open(path)
	if err != nil {
		return c, err
	}
	defer func() { _ = file.Close() }()
	c.Leases = map[int64]int64{}
	err = db.View(func(tx *bbolt.Tx) error {
		if tx.Size() > size || verify && !hasSum && size%sizeUnit != 0 {
			return ErrDamaged
		}
		root := uint64(tx.Cursor().Bucket().Root())
		if err := checkPages(file, size, db.Info().PageSize, root); err != nil {
			return err
		}
		switch {
		case tx.Bucket([]byte(bucketKey)) == nil:
			return ErrNotEtcd
		case verify && !hasSum:
			return ErrNoChecksum
		}
		return c.read(tx, visit)
	})
	return c, err
}

// check returns the size of a database without its checksum, and whether it has one. If verify is
// set, the checksum must match.
func check(path string, verify bool) (size int64, hasSum bool, err error) {
	f, err := os.Open(path)
	if err != nil {
		return 0, false, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	info, err := f.Stat()
	if err != nil {
		return 0, false, err
	}
	size = info.Size()
	head := make([]byte, magicOffset+4)
	switch _, err := f.ReadAt(head, 0); {
	case info.IsDir():
		return 0, false, fmt.Errorf("%w: it is a directory; in a data directory, the database is member/snap/db", ErrNotEtcd)
	case !info.Mode().IsRegular():
		return 0, false, errors.New("a snapshot cannot be read from a pipe or device: copy it to a file")
	case size == 0:
		return 0, false, fmt.Errorf("%w: it is empty", ErrNotEtcd)
	case err != nil && !errors.Is(err, io.EOF):
		return 0, false, err
	case !HasMagic(head):
		return 0, false, ErrNotEtcd
	case size%sizeUnit != sha256.Size:
		return size, false, nil
	}
	size -= sha256.Size
	if verify {
		// On macOS, a file that is opened through /dev/fd shares the offset of its writer.
		err = verifySum(io.NewSectionReader(f, 0, info.Size()), size)
	}
	return size, true, err
}

// verifySum compares the first size bytes of f with the checksum that follows them.
func verifySum(f io.Reader, size int64) error {
	sum, want := sha256.New(), make([]byte, sha256.Size)
	if _, err := io.CopyN(sum, f, size); err != nil {
		return err
	}
	if _, err := io.ReadFull(f, want); err != nil {
		return err
	}
	if !bytes.Equal(sum.Sum(nil), want) {
		return fmt.Errorf("%w (its checksum does not match)", ErrDamaged)
	}
	return nil
}

func (c *Contents) read(tx *bbolt.Tx, visit VisitFunc) error {
	// Compaction can remove the record of the newest revision. As in etcd, fall back to the
	// compaction revision, even if that compaction has not finished.
	for _, name := range []string{compactedAt, compactsAt} {
		if at := get(tx, bucketMeta, name); len(at) >= revisionLen {
			c.Revision = max(c.Revision, int64(binary.BigEndian.Uint64(at)))
		}
	}
	c.Compacted, c.FromEtcd = c.Revision, tx.Bucket([]byte(bucketMembers)) != nil
	if err := readAuth(tx, &c.Auth); err != nil {
		return fmt.Errorf("%w (%w)", ErrDamaged, err)
	}
	if err := c.readKeys(tx.Bucket([]byte(bucketKey)), visit); err != nil {
		return err
	}
	leases := tx.Bucket([]byte(bucketLease))
	if leases == nil {
		return nil
	}
	return leases.ForEach(func(_, value []byte) error {
		id, ttl, ok := decodeLease(value)
		if !ok {
			return fmt.Errorf("%w (a lease cannot be decoded)", ErrDamaged)
		}
		if id != 0 {
			c.Leases[id] = ttl
		}
		return nil
	})
}

// get returns the value of a key, or nil if the bucket or the key does not exist.
func get(tx *bbolt.Tx, bucket, key string) []byte {
	if b := tx.Bucket([]byte(bucket)); b != nil {
		return b.Get([]byte(key))
	}
	return nil
}

func (c *Contents) readKeys(keys *bbolt.Bucket, visit VisitFunc) error {
	return keys.ForEach(func(at, value []byte) error {
		if len(at) < revisionLen {
			return ErrNotEtcd
		}
		kv := &mvccpb.KeyValue{}
		if err := proto.Unmarshal(value, kv); err != nil {
			return fmt.Errorf("%w (%w)", ErrDamaged, err)
		}
		c.Revision = max(c.Revision, int64(binary.BigEndian.Uint64(at)), kv.ModRevision)
		if len(kv.Key) == 0 {
			// No client can write an empty key. etcdutl's --bump-revision writes such a record only
			// to raise the revision.
			return nil
		}
		deleted := len(at) > revisionLen && at[revisionLen] == tombstone
		if deleted {
			kv.ModRevision = int64(binary.BigEndian.Uint64(at)) // etcd stores only the key
		}
		return visit(kv, deleted)
	})
}
