package dbfile

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// smallDatabase returns a database without a checksum, and the offset and ID of the branch page at
// the root of its key bucket.
func smallDatabase(t testing.TB) (data []byte, rootOffset int, root uint64) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	w, err := Create(path, 300)
	if err != nil {
		t.Fatal(err)
	}
	var list []*mvccpb.KeyValue
	for i := range os.Getpagesize() / 20 {
		list = append(list, &mvccpb.KeyValue{Key: fmt.Appendf(nil, "k%d", i), ModRevision: int64(i + 2)})
	}
	err = errors.Join(w.Add(list), w.db.View(func(tx *bbolt.Tx) error {
		root = uint64(tx.Bucket([]byte(bucketKey)).Root())
		return nil
	}), w.Close(map[int64]int64{7: 60}))
	if err != nil {
		t.Fatal(err)
	}
	if data, err = os.ReadFile(path); err != nil {
		t.Fatal(err)
	}
	return data[:len(data)-sha256.Size], int(root) * os.Getpagesize(), root
}

func readBytes(t testing.TB, data []byte) (Contents, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	if err := os.WriteFile(path, data, fileMode); err != nil {
		t.Fatal(err)
	}
	return readUnverified(path)
}

func TestPagesThatDoNotFormATreeAreRejected(t *testing.T) {
	t.Parallel()
	data, at, root := smallDatabase(t)
	firstChild := at + pageHeaderSize + 8
	for name, child := range map[string]uint64{
		"cycle":        root,
		"shared page":  binary.NativeEndian.Uint64(data[firstChild+elementSize:]),
		"outside file": 1 << 40,
	} {
		bad := slices.Clone(data)
		binary.NativeEndian.PutUint64(bad[firstChild:], child)
		if c, err := readBytes(t, bad); !errors.Is(err, ErrDamaged) {
			t.Errorf("%s: %d keys, %v", name, len(c.Keys), err)
		}
	}
}

// FuzzRead patches a valid database, because random bytes would never pass the header's checksum.
// Each patch is an offset of two bytes and a value. Reading must not panic or hang, and must not
// return more data than the file holds.
func FuzzRead(f *testing.F) {
	data, at, root := smallDatabase(f)
	patch := func(offset int, value byte) []byte { return []byte{byte(offset >> 8), byte(offset), value} }
	f.Add([]byte{}, uint16(0))
	f.Add([]byte{}, uint16(4096))
	f.Add(patch(at+pageHeaderSize+8, byte(root)), uint16(0))
	for page := 0; page < len(data); page += os.Getpagesize() {
		for _, field := range []int{8, 11, 15, 16, 23, 27, 31} {
			f.Add(patch(page+field, 1), uint16(0))
		}
	}
	f.Fuzz(func(t *testing.T, patches []byte, cut uint16) {
		file := slices.Clone(data)
		for ; len(patches) >= 3; patches = patches[3:] {
			file[int(binary.BigEndian.Uint16(patches))%len(file)] = patches[2]
		}
		file = file[:len(file)-int(cut)%len(file)]
		c, _ := readBytes(t, file)
		size := 0
		for _, kv := range c.Keys {
			size += len(kv.Key) + len(kv.Value)
		}
		if size > len(file) {
			t.Errorf("read %d bytes from a file of %d", size, len(file))
		}
	})
}

func FuzzDecodeLease(f *testing.F) {
	f.Add(encodeLease(7, 60))
	f.Add(encodeLease(-1, 1<<62)[:12])
	f.Add([]byte{0x1a, 0xff, 0xff, 0xff, 0xff, 0x0f})
	f.Fuzz(func(t *testing.T, data []byte) {
		id, ttl, _ := decodeLease(data)
		if id2, ttl2, ok := decodeLease(encodeLease(id, ttl)); !ok || id2 != id || ttl2 != ttl {
			t.Errorf("lease %d with TTL %d came back as %d with %d", id, ttl, id2, ttl2)
		}
	})
}
