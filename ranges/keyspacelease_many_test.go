package ranges

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Each lease ends alone, in an entry of its own. A put must not wait for all that are due.
func TestAWriteDoesNotWaitForAllLeasesThatEnd(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	const leases = 300
	for id := int64(1); id <= leases; id++ {
		must(t, s.run(&pb.LeaseGrantRequest{ID: id, TTL: 2}, &pb.LeaseGrantResponse{}))
		must(t, s.run(&pb.PutRequest{Key: []byte{1, byte(id), byte(id >> 8)}, Lease: id},
			&pb.PutResponse{}))
	}
	l, before := s.leader(s.id), int64(1+leases)
	for range 12 {
		s.wall += 250
		l.table.TendTransactions()
		c := l.start(s.request(put("k", "v")))
		s.settle()
		if waited := revision(t, c.resp) - before - 1; waited > 8 {
			t.Errorf("a put has waited for the ends of %d leases", waited)
		}
		before = s.get(&pb.RangeRequest{Key: []byte("k")}).Header.Revision
	}
	if n := s.get(&pb.RangeRequest{Key: []byte{1}, RangeEnd: []byte{2}}).Count; n != 0 {
		t.Errorf("%d keys of leases are left", n)
	}
}

// A keep-alive that does not find a lease which is being granted must not make it live for ever.
func TestALeaseEndsThatWasKeptAliveBeforeItWasThere(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.pass(1)
	l := s.leader(s.id)
	grant := l.start(s.request(&pb.LeaseGrantRequest{ID: 7, TTL: 5}))
	early := l.start(&kv.Request{Verb: kv.VerbKeepAlive, Key: keyspace.LeaseRow(s.head, 7), Limit: 1})
	for range 20 { // the followers take their time
		l.step()
	}
	s.settle()
	wantCode(t, early.resp, kv.CodeNotFound)
	wantCode(t, grant.resp, kv.CodeOK)
	must(t, s.run(&pb.PutRequest{Key: []byte("k"), Lease: 7}, &pb.PutResponse{}))
	s.pass(200)
	if s.get(&pb.RangeRequest{Key: []byte("k")}).Count != 0 {
		t.Error("a lease of 5 s lives after 200 s")
	}
}
