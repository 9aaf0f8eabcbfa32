package ranges

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// pass advances time by some seconds.
func (s *space) pass(seconds int) {
	for range 4 * seconds {
		s.wall += 250
		for _, n := range s.nodes[1:] {
			n.table.CheckTransactions()
		}
		s.runUntilIdle()
	}
}

func (s *space) keepAlive(lease int64) *kv.Response {
	return s.leader(s.id).do(&kv.Request{
		Verb: kv.VerbKeepAlive, Key: keyspace.LeaseRow(s.head, lease), Limit: 1,
	})
}

// A lease and its keys expire in one revision and never early, even after a leader change.
func TestKeyspaceLeasesExpire(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	must(t, s.run(&pb.LeaseGrantRequest{ID: 7, TTL: 10}, &pb.LeaseGrantResponse{}))
	for _, k := range []string{"a", "b"} {
		must(t, s.run(&pb.PutRequest{Key: []byte(k), Lease: 7}, &pb.PutResponse{}))
	}
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	s.pass(8)
	wantCode(t, s.keepAlive(7), kv.CodeOK)
	s.pass(4)
	s.transfer(s.id, s.leader(s.id).id%3+1)
	s.pass(5)
	before := s.get(all)
	if before.Count != 2 {
		t.Fatalf("the lease ended early: %v", before)
	}
	s.pass(8)
	if after := s.get(all); after.Count != 0 || after.Header.Revision != before.Header.Revision+1 {
		t.Errorf("after the lease expired, got %v", after)
	}
	if n := s.leader(s.id).table.replica(s.id); n.hasSessions() {
		t.Error("a keyspace without leases is still checked for expiry")
	}
}

// Once loaded, leases are looked up in memory, which must track their revocation.
func TestRevokedLeaseStaysRevoked(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	const lease = 7
	grant := func(ttl int64) {
		t.Helper()
		must(t, s.run(&pb.LeaseGrantRequest{ID: lease, TTL: ttl}, &pb.LeaseGrantResponse{}))
	}
	revoke := func() {
		t.Helper()
		must(t, s.run(&pb.LeaseRevokeRequest{ID: lease}, &pb.LeaseRevokeResponse{}))
	}
	for round, end := range []func(){revoke, func() { s.pass(15) }, revoke} {
		grant(10)
		for range 4 {
			s.pass(3)
			wantCode(t, s.keepAlive(lease), kv.CodeOK)
		}
		end()
		for range 3 {
			if resp := s.keepAlive(lease); resp.Code != kv.CodeNotFound {
				t.Fatalf("round %d: a revoked lease is still alive: %v", round, resp)
			}
			s.pass(1)
		}
	}
	// A new lease with the same ID has its own deadline.
	grant(5)
	revoke()
	grant(60)
	s.pass(30)
	wantCode(t, s.keepAlive(lease), kv.CodeOK)
}

// One request may write only a limited amount, so a lease with many keys is revoked in several
// requests.
func TestLargeLeaseIsRevokedInParts(t *testing.T) {
	t.Parallel()
	s := newSpace(t, func(c *Config) { c.Interpreter = keyspace.Interpreter{RevokeBytes: 16 << 10} })
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}
	long := strings.Repeat("k", 100)
	fill := func() {
		t.Helper()
		must(t, s.run(&pb.LeaseGrantRequest{ID: 7, TTL: 20}, &pb.LeaseGrantResponse{}))
		for i := range 100 {
			r := &pb.PutRequest{Key: fmt.Appendf(nil, "%s%d", long, i), Lease: 7}
			must(t, s.run(r, &pb.PutResponse{}))
		}
	}
	fill()
	parts := 0
	for again := true; again; parts++ {
		r := s.request(&pb.LeaseRevokeRequest{ID: 7})
		resp := s.leader(s.id).do(r)
		wantCode(t, resp, kv.CodeOK)
		again = resp.Count > 0
		// The response may be lost, and a retry must get the same one.
		if twice := s.leader(s.id).do(r); twice.Code != kv.CodeOK || twice.Count != resp.Count {
			t.Errorf("a partial revoke returned %v, and its retry %v", resp, twice)
		}
	}
	if left := s.get(all).Count; parts < 2 || left != 0 {
		t.Errorf("after %d parts %d keys are left", parts, left)
	}
	fill()
	s.pass(30)
	if left := s.get(all).Count; left != 0 {
		t.Errorf("%d keys of an expired lease remain", left)
	}
}

// Leases that are due together share log entries, but each ends in a revision of its own, and a put
// does not wait for all of them.
func TestLeasesExpireInBatches(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	const leases = 3 * leaseBatch
	l := s.leader(s.id)
	for id := int64(1); id <= leases; id++ {
		l.start(s.request(&pb.LeaseGrantRequest{ID: id, TTL: 2}))
		l.start(s.request(&pb.PutRequest{Key: []byte{1, byte(id), byte(id >> 8)}, Lease: id}))
		if id%64 == 0 {
			s.runUntilIdle()
		}
	}
	leased := &pb.RangeRequest{Key: []byte{1}, RangeEnd: []byte{2}, CountOnly: true}
	if n := s.get(leased).Count; n != leases {
		t.Fatalf("%d keys were put", n)
	}
	s.pass(1)
	applied := l.table.replica(s.id).state.Load().applied
	s.wall += 1000
	l.table.CheckTransactions()
	for range 20 { // the first batch is proposed, but reaches no follower yet
		l.step()
	}
	c := l.start(s.request(put("k", "v")))
	s.runUntilIdle()
	const before = 1 + leases
	if waited := revision(t, c.resp) - before - 1; waited != leaseBatch {
		t.Errorf("a put waited for %d leases to expire, want one batch", waited)
	}
	if entries := l.table.replica(s.id).state.Load().applied - applied; entries > 4 {
		t.Errorf("%d leases and a put took %d log entries", leases, entries)
	}
	if got := s.get(leased); got.Count != 0 || got.Header.Revision != before+leases+1 {
		t.Errorf("after expiry, got %v", got)
	}
	leased.Revision = before + 10
	if n := s.get(leased).Count; n != leases-10 {
		t.Errorf("%d keys are left after ten revisions, want %d", n, leases-10)
	}
	if n := l.table.metrics.expired.Load(); n != leases {
		t.Errorf("%d leases are counted as expired", n)
	}
	s.check()
}

// An expiry that runs behind unapplied writes must have the effect that it would have after them.
func TestAnExpiryFollowsTheWritesInFlight(t *testing.T) {
	t.Parallel()
	leased := func(key string, lease int64) proto.Message {
		return &pb.PutRequest{Key: []byte(key), Lease: lease}
	}
	var many []proto.Message
	for i := range 2 * maxPipelinedKeys {
		many = append(many, leased(fmt.Sprint(i), 7))
	}
	revoke, grant := &pb.LeaseRevokeRequest{ID: 7}, &pb.LeaseGrantRequest{ID: 7, TTL: 60}
	for name, c := range map[string]struct {
		inFlight []proto.Message
		keys     int64
		alive    bool
	}{
		"nothing":           {},
		"a new key":         {inFlight: []proto.Message{leased("b", 7)}},
		"many new keys":     {inFlight: many},
		"a detached key":    {inFlight: []proto.Message{leased("a", 0)}, keys: 1},
		"a revocation":      {inFlight: []proto.Message{revoke}},
		"a reuse of its ID": {inFlight: []proto.Message{revoke, grant, leased("b", 7)}, keys: 1, alive: true},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSpace(t, nil)
			for _, id := range []int64{7, 8} {
				must(t, s.run(&pb.LeaseGrantRequest{ID: id, TTL: 2}, &pb.LeaseGrantResponse{}))
			}
			must(t, s.run(leased("a", 7), &pb.PutResponse{}))
			must(t, s.run(leased("other", 8), &pb.PutResponse{}))
			s.pass(1)
			l := s.leader(s.id)
			s.drop = func(from, _ ids.NodeID, _ *multiraft.Message) bool { return from == l.id }
			for _, m := range c.inFlight {
				l.start(s.request(m))
			}
			s.pass(2)
			wantCode(t, s.keepAlive(8), kv.CodeUnavailable)
			late := l.start(s.request(leased("late", 8)))
			s.drop = nil
			s.tick(3)
			s.pass(1)
			wantCode(t, late.resp, kv.CodeOK)
			err := keyspace.DecodeResponse(late.resp.Value, &pb.PutResponse{})
			if !errors.Is(err, rpctypes.ErrGRPCLeaseNotFound) {
				t.Errorf("attaching a key during the expiry returned %v", err)
			}
			if got := s.get(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}); got.Count != c.keys {
				t.Errorf("%d keys are left, want %d", got.Count, c.keys)
			}
			if alive := s.keepAlive(7).Code == kv.CodeOK; alive != c.alive {
				t.Errorf("the lease is alive: %v", alive)
			}
			s.check()
		})
	}
}

// Deleting a key reads its value, which must not block the other ranges of the Raft worker.
func TestALeaseWithLargeValuesExpiresOffTheRaftWorker(t *testing.T) {
	t.Parallel()
	for size, want := range map[int]int{1: 1, maxPipelinedBytes / 2: 0} {
		s := newSpace(t, nil)
		must(t, s.run(&pb.LeaseGrantRequest{ID: 7, TTL: 2}, &pb.LeaseGrantResponse{}))
		for _, key := range []string{"a", "b", "c"} {
			r := &pb.PutRequest{Key: []byte(key), Value: make([]byte, size), Lease: 7}
			must(t, s.run(r, &pb.PutResponse{}))
		}
		cfg := &s.leader(s.id).table.cfg
		execute := cfg.Execute
		*s.runs = 0
		cfg.Execute = func(job func()) {
			execute(func() {
				onWorker := *s.runs
				job()
				*s.runs = onWorker
			})
		}
		s.pass(4)
		if *s.runs != want {
			t.Errorf("with values of %d bytes, the expiry ran %d times on the worker", size, *s.runs)
		}
		if left := s.get(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}).Count; left != 0 {
			t.Errorf("%d keys of %d bytes are left", left, size)
		}
		s.check()
	}
}

// A keep-alive that arrives while its lease is still being granted must not prevent the lease from
// expiring.
func TestLeaseKeptAliveBeforeGrantExpires(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.pass(1)
	l := s.leader(s.id)
	grant := l.start(s.request(&pb.LeaseGrantRequest{ID: 7, TTL: 5}))
	early := l.start(&kv.Request{Verb: kv.VerbKeepAlive, Key: keyspace.LeaseRow(s.head, 7), Limit: 1})
	for range 20 { // simulate slow followers
		l.step()
	}
	s.runUntilIdle()
	wantCode(t, early.resp, kv.CodeNotFound)
	wantCode(t, grant.resp, kv.CodeOK)
	must(t, s.run(&pb.PutRequest{Key: []byte("k"), Lease: 7}, &pb.PutResponse{}))
	s.pass(200)
	if s.get(&pb.RangeRequest{Key: []byte("k")}).Count != 0 {
		t.Error("a 5 s lease is still alive after 200 s")
	}
}

func TestAPartlyRevokedLeaseEndsWithoutItsCaller(t *testing.T) {
	t.Parallel()
	for name, request := range map[string][]byte{
		"revocation": keyspace.Encode(&pb.LeaseRevokeRequest{ID: 7}),
		"expiry":     keyspace.Interpreter{}.Expire(7),
	} {
		for _, transfer := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", transfer ", transfer), func(t *testing.T) {
				s := newSpace(t, func(c *Config) { c.Interpreter = keyspace.Interpreter{RevokeBytes: 1000} })
				must(t, s.run(&pb.LeaseGrantRequest{ID: 7, TTL: 3600}, &pb.LeaseGrantResponse{}))
				for i := range 40 {
					must(t, s.run(&pb.PutRequest{Key: fmt.Append(nil, i), Lease: 7}, &pb.PutResponse{}))
				}
				s.pass(12) // a checkpoint lists the remaining time
				first := s.request(&pb.LeaseRevokeRequest{})
				first.Value = request
				if resp := s.leader(s.id).do(first); resp.Count == 0 {
					t.Fatalf("the first step returned %v, want more to do", resp)
				}
				if transfer {
					s.transfer(s.id, s.leader(s.id).id%3+1)
				}
				s.wantRevoked(t, 7)
			})
		}
	}
}

func TestARestoreDoesNotReviveAPartlyRevokedLease(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.pass(1)
	must(t, s.load(keyspace.BeginImport(1)))
	must(t, s.load(keyspace.ContinueImport(1, []*mvccpb.KeyValue{
		{Key: []byte("k"), CreateRevision: 2, ModRevision: 2, Version: 1, Lease: 7}, keyspace.ImportLease(7, 0),
	})))
	must(t, s.load(keyspace.FinishImport(1, 9)))
	s.wantRevoked(t, 7)
}

// wantRevoked checks that a lease, which has all keys of the keyspace, is unusable and soon gone.
func (s *space) wantRevoked(t *testing.T, lease int64) {
	t.Helper()
	err := s.run(&pb.PutRequest{Key: []byte("late"), Lease: lease}, &pb.PutResponse{})
	if !errors.Is(err, rpctypes.ErrGRPCLeaseNotFound) {
		t.Errorf("attaching a key returned %v", err)
	}
	renewal := s.leader(s.id).start(&kv.Request{
		Verb: kv.VerbKeepAlive, Key: keyspace.LeaseRow(s.head, lease), Limit: 1,
	})
	s.runUntilIdle()
	s.pass(1)
	if renewal.resp.Code == kv.CodeOK {
		t.Error("the lease was renewed")
	}
	if left := s.get(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}).Count; left != 0 {
		t.Errorf("%d keys are left", left)
	}
	wantCode(t, s.keepAlive(lease), kv.CodeNotFound)
}
