package server

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/flotilla-kv/flotilla/etcd/dbfile"
	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// "etcdctl snapshot save" gets a consistent etcd database despite concurrent writes.
func TestAnEtcdSnapshotHasOneRevision(t *testing.T) {
	t.Parallel()
	t.Run("plain", func(t *testing.T) { checkEtcdSnapshot(t, etcdNode(t)) })
	t.Run("encrypted", func(t *testing.T) {
		c, offHeap := encryptedEtcdNode(t)
		checkEtcdSnapshot(t, c)
		offHeap.awaitRelease(t)
	})
}

// offHeapMemory follows Config.OnOffHeap.
type offHeapMemory struct{ now, claimed atomic.Int64 }

func (m *offHeapMemory) awaitRelease(t *testing.T) {
	t.Helper()
	if m.claimed.Load() < 10<<20 {
		t.Errorf("the snapshot has claimed only %d bytes", m.claimed.Load())
	}
	wait.For(t, "the release of the snapshot's memory", func() bool { return m.now.Load() == 0 })
}

func encryptedEtcdNode(t *testing.T) (etcdClient, *offHeapMemory) {
	t.Helper()
	if runtime.GOOS != "linux" {
		t.Skip("snapshots in memory need Linux")
	}
	cfg, m := testConfig(t), &offHeapMemory{}
	text, _ := encfs.GenerateKey()
	keys, err := encfs.ParseKeys(text)
	if err != nil {
		t.Fatal(err)
	}
	cfg.Etcd, cfg.StoreKeys, cfg.ClientBytes = testport.Draw(t, 1)[0], keys, 64<<20
	cfg.OnOffHeap = func(delta int64) {
		m.now.Add(delta)
		m.claimed.Add(max(delta, 0))
	}
	run(t, cfg)
	return etcdAt(t, cfg.Etcd), m
}

func TestAnEncryptedNodeRefusesOnlyASnapshotThatDoesNotFit(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("it writes 70 MB")
	}
	c, offHeap := encryptedEtcdNode(t)
	for i := range 70 {
		c.put(t, fmt.Sprintf("%02d", i), strings.Repeat("v", 1<<20))
	}
	conn, err := grpc.NewClient("passthrough:///"+c.at, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	s, err := pb.NewMaintenanceClient(conn).Snapshot(c.ctx, &pb.SnapshotRequest{})
	if err == nil {
		_, err = s.Recv()
	}
	if !strings.Contains(fmt.Sprint(err), "limit of 64 MiB: use flotilla etcd export") {
		t.Errorf("a snapshot above the budget: %v", err)
	}
	offHeap.awaitRelease(t)
	// The history is as large as before, but a snapshot has none.
	_, err = c.DeleteRange(c.ctx, &pb.DeleteRangeRequest{Key: []byte("20"), RangeEnd: []byte{0}})
	if err != nil {
		t.Fatal(err)
	}
	receive(t, c, pb.NewMaintenanceClient(conn), filepath.Join(t.TempDir(), "snapshot"))
}

func checkEtcdSnapshot(t *testing.T, c etcdClient) {
	const keys = 500
	value := make([]byte, 20<<10) // several pages
	for i := 0; i < keys; {
		var puts pb.TxnRequest
		for end := i + 50; i < end; i++ {
			puts.Success = append(puts.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
				RequestPut: &pb.PutRequest{Key: fmt.Appendf(nil, "%03d", i), Value: value},
			}})
		}
		if _, err := c.Txn(c.ctx, &puts); err != nil {
			t.Fatal(err)
		}
	}
	c.put(t, "000", "again")
	if _, err := c.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 900}); err != nil {
		t.Fatal(err)
	}
	conn, err := grpc.NewClient("passthrough:///"+c.at,
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	path := filepath.Join(t.TempDir(), "snapshot")
	revision := receive(t, c, pb.NewMaintenanceClient(conn), path)
	got, err := dbfile.Read(path)
	if err != nil {
		t.Fatal(err)
	}
	if got.Revision != revision || len(got.Leases) != 1 || got.Leases[7] != 900 {
		t.Errorf("revision %d of %d, leases %v", got.Revision, revision, got.Leases)
	}
	if n := len(got.Keys); n != keys || string(got.Keys[n-1].Key) != "000" {
		t.Errorf("%d keys", n)
	}
}

func receive(t *testing.T, c etcdClient, from pb.MaintenanceClient, path string) (revision int64) {
	t.Helper()
	s, err := from.Snapshot(c.ctx, &pb.SnapshotRequest{})
	if err != nil {
		t.Fatal(err)
	}
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = f.Close() }()
	for left, parts := uint64(1), 0; ; parts++ {
		r, err := s.Recv()
		switch {
		case errors.Is(err, io.EOF) && left == 0:
			return revision
		case err != nil:
			t.Fatalf("%v, %d bytes are missing", err, left)
		}
		if parts%16 == 0 { // a put per part would take a minute under the race detector
			c.put(t, "during", "it")
		}
		if _, err := f.Write(r.Blob); err != nil {
			t.Fatal(err)
		}
		left, revision = r.RemainingBytes, r.Header.Revision
	}
}
