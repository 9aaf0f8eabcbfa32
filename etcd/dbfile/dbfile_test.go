package dbfile

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
)

func TestSnapshotRoundTrip(t *testing.T) {
	t.Parallel()
	c := Contents{Revision: 90_000, Leases: map[int64]int64{7: 60, 1 << 60: 3600}}
	for i := range 25_000 { // several batches; two keys share a revision
		c.Keys = append(c.Keys, &mvccpb.KeyValue{
			Key: fmt.Appendf(nil, "k%d", i), Value: fmt.Append(nil, i), CreateRevision: 2,
			ModRevision: int64(i/2 + 3), Version: int64(i%5 + 1), Lease: int64(i%2) * 7,
		})
	}
	path := filepath.Join(t.TempDir(), "db")
	w, err := Create(path, c.Revision)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(c.Keys); i += 1000 {
		if err := w.Add(c.Keys[i : i+1000]); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(c.Leases); err != nil {
		t.Fatal(err)
	}
	got, err := Read(path)
	if err != nil || got.Revision != c.Revision || len(got.Keys) != len(c.Keys) ||
		fmt.Sprint(got.Leases) != fmt.Sprint(c.Leases) {
		t.Fatalf("%d keys at %d, leases %v: %v", len(got.Keys), got.Revision, got.Leases, err)
	}
	sortByRevision(c.Keys)
	for i := range c.Keys {
		if !proto.Equal(c.Keys[i], got.Keys[i]) {
			t.Fatalf("%v became %v", c.Keys[i], got.Keys[i])
		}
	}
}

// written returns a snapshot with several thousand keys.
func written(t *testing.T) (path string, data []byte) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "db")
	w, err := Create(path, 9000)
	if err != nil {
		t.Fatal(err)
	}
	var list []*mvccpb.KeyValue
	for i := range 8000 {
		list = append(list, &mvccpb.KeyValue{Key: fmt.Appendf(nil, "k%d", i), ModRevision: int64(i + 2)})
	}
	if err := errors.Join(w.Add(list), w.Close(map[int64]int64{7: 60})); err != nil {
		t.Fatal(err)
	}
	if data, err = os.ReadFile(path); err != nil {
		t.Fatal(err)
	}
	return path, data
}

func TestADamagedSnapshotIsRefused(t *testing.T) {
	t.Parallel()
	path, data := written(t)
	flipped := slices.Clone(data)
	flipped[len(flipped)/2] ^= 1
	bare := data[:len(data)-32] // like a copy of member/snap/db
	for name, bad := range map[string][]byte{
		"a bit is flipped":         flipped,
		"the last byte is missing": data[:len(data)-1],
		"half is missing":          data[:len(data)/2],
		"half a database":          bare[:len(bare)/2/4096*4096],
		"trailing data":            append(slices.Clone(data), make([]byte, 512)...),
	} {
		if err := os.WriteFile(path, bad, 0o600); err != nil {
			t.Fatal(err)
		}
		c, err := Read(path)
		if err == nil && len(c.Keys) != 8000 || err != nil && !errors.Is(err, ErrDamaged) {
			t.Errorf("%s: %d keys, %v", name, len(c.Keys), err)
		}
	}
	if err := os.WriteFile(path, bare, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Read(path); !errors.Is(err, ErrNoChecksum) {
		t.Errorf("without a checksum: %v", err)
	}
	if c, err := readUnverified(path); err != nil || len(c.Keys) != 8000 {
		t.Errorf("without a checksum: %d keys, %v", len(c.Keys), err)
	}
	// Corrupt pages yield an error or the data that is still readable.
	for seed := range uint64(40) {
		rnd, bad := rand.New(rand.NewPCG(seed, 0)), slices.Clone(bare)
		for range 20 {
			at := 8192 + rnd.IntN(len(bad)-8192)/4096*4096 + rnd.IntN(64)
			bad[at] = byte(rnd.Uint32())
		}
		if err := os.WriteFile(path, bad, 0o600); err != nil {
			t.Fatal(err)
		}
		_, _ = readUnverified(path)
	}
}

func TestLockedFileDoesNotBlock(t *testing.T) {
	t.Parallel()
	path, data := written(t)
	if err := os.Truncate(path, int64(len(data)-32)); err != nil { // like a server's database
		t.Fatal(err)
	}
	db, err := bbolt.Open(path, 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = db.Close() }()
	if _, err := Read(path); !errors.Is(err, ErrLocked) {
		t.Errorf("%v", err)
	}
}

// keyspace is a fake that serves Save's queries in pages of two keys. Lease 8 has expired, and the
// first few attempts fail with a compaction error after one page.
type keyspace struct {
	list      []*mvccpb.KeyValue
	compacted int
}

func (k *keyspace) query(request, into proto.Message, timestamp uint64) (of uint64, err error) {
	switch q := request.(type) {
	case *pb.RangeRequest:
		i := slices.IndexFunc(k.list, func(kv *mvccpb.KeyValue) bool {
			return bytes.Compare(kv.Key, q.Key) >= 0
		})
		if (i > 0) != (timestamp == 77) {
			return 0, fmt.Errorf("key %d was requested at timestamp %d", i, timestamp)
		}
		if i > 0 && k.compacted > 0 {
			k.compacted--
			return 0, rpctypes.ErrGRPCCompacted
		}
		end := min(i+2, len(k.list))
		proto.Merge(into, &pb.RangeResponse{
			Header: &pb.ResponseHeader{Revision: 50}, Kvs: k.list[i:end], More: end < len(k.list),
		})
	case *pb.LeaseLeasesRequest:
		proto.Merge(into, &pb.LeaseLeasesResponse{Leases: []*pb.LeaseStatus{{ID: 7}, {ID: 9}}})
	case *pb.LeaseTimeToLiveRequest:
		proto.Merge(into, &pb.LeaseTimeToLiveResponse{ID: q.ID, GrantedTTL: 60})
	}
	return 77, nil
}

func TestASnapshotHasTheLeaseOfEachOfItsKeys(t *testing.T) {
	t.Parallel()
	k := &keyspace{compacted: 2}
	for i := range 7 {
		k.list = append(k.list, &mvccpb.KeyValue{
			Key: fmt.Appendf(nil, "k%d", i), ModRevision: int64(i + 2), Lease: int64(7 + i%2),
		})
	}
	path := filepath.Join(t.TempDir(), "db")
	if s, err := Save(path, k.query); err != nil || s.Keys != len(k.list) || s.Revision != 50 {
		t.Fatalf("%v, %v", s, err)
	}
	c, err := Read(path)
	if want := map[int64]int64{7: 60, 8: expiredTTL, 9: 60}; err != nil || !maps.Equal(c.Leases, want) {
		t.Errorf("leases %v, %v", c.Leases, err)
	}
	k.compacted = 1000
	if _, err := Save(path+"2", k.query); !errors.Is(err, rpctypes.ErrGRPCCompacted) {
		t.Errorf("a keyspace that is always compacted: %v", err)
	}
	if data, _ := os.ReadFile(path + "2"); len(data) > 0 {
		t.Errorf("%d bytes were left behind", len(data))
	}
}

func TestNonSnapshotFilesAreRejected(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"", "hello", string(make([]byte, 100_000))} {
		path := filepath.Join(t.TempDir(), "db")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Read(path); !errors.Is(err, ErrNotEtcd) {
			t.Errorf("%d bytes: %v", len(text), err)
		}
	}
}
