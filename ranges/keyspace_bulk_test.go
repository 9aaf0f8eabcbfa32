package ranges

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestALargeProcedureWaitsForMaintenanceEntries(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	l := s.leader(s.id)
	r := l.table.replica(s.id)
	must(t, r.enqueue(multiraft.TaskFunc(r.closePresent), 0))
	large := &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 9<<20)}
	wantCode(t, l.do(s.request(exclusiveTxn(large))), kv.CodeOK)
}

// The deletion bypasses recentWrites, which holds the keys, and the put prefetches before it.
func TestAProcedureSeesTheBulkDeletionThatItWaitedFor(t *testing.T) {
	t.Parallel()
	const keys = 32
	s := newSpace(t, func(c *Config) { c.Pieces = maxRecordedRows / keys })
	for i := range keys {
		must(t, s.run(put(fmt.Sprint("k", i), "old"), &pb.PutResponse{}))
	}
	l := s.leader(s.id)
	request := s.request(&pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	deletion, again := l.start(request), l.start(s.request(put("k1", "new")))
	s.runUntilIdle()
	wantCode(t, deletion.resp, kv.CodeOK)
	if retry := l.do(request); string(retry.Value) != string(deletion.resp.Value) {
		t.Errorf("the deletion returned %v, and its retry %v", deletion.resp, retry)
	}
	got := s.get(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	if len(got.Kvs) != 1 || got.Kvs[0].CreateRevision != revision(t, again.resp) {
		t.Errorf("after the deletion and a put, got %v", got)
	}
	s.check()
}
