package ranges

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// changeLeaderUnplanned moves leadership without a checkpoint, as a failure does.
func (w *world) changeLeaderUnplanned(id ids.RangeID, to ids.NodeID) {
	w.t.Helper()
	r := w.leader(id).table.replica(id)
	target := ids.ReplicaID(r.descriptor().ReplicaOn(uint64(to)).GetReplicaId())
	must(w.t, r.enqueue(multiraft.TaskFunc(func() { r.group().TransferLeader(target) }), 0))
	w.runUntilIdle()
	if l := w.leader(id); l.id != to {
		w.t.Fatalf("%v leads %v, not %v", l.id, id, to)
	}
}

func (s *space) otherNode() ids.NodeID { return s.leader(s.id).id%3 + 1 }

func (s *space) grant(id, ttl int64) {
	s.t.Helper()
	must(s.t, s.run(&pb.LeaseGrantRequest{ID: id, TTL: ttl}, &pb.LeaseGrantResponse{}))
}

func (s *space) ttlQuery(lease int64) *kv.Request {
	return &kv.Request{Verb: kv.VerbKeepAlive, Key: keyspace.LeaseRow(s.head, lease)}
}

// wantLeft checks the remaining seconds of a lease.
func (s *space) wantLeft(lease int64, least, limit uint32) {
	s.t.Helper()
	resp := s.leader(s.id).do(s.ttlQuery(lease))
	if resp.Code != kv.CodeOK || resp.Count < least || resp.Count > limit {
		s.t.Fatalf("lease %d: %v, %d s left; want %d to %d s", lease, resp.Code, resp.Count, least, limit)
	}
}

func (s *space) wantExpired(lease int64) {
	s.t.Helper()
	wantCode(s.t, s.leader(s.id).do(s.ttlQuery(lease)), kv.CodeNotFound)
}

// duringFailedTransfer calls f while Raft drops the leader's proposals.
func (s *space) duringFailedTransfer(f func()) {
	s.t.Helper()
	l, to := s.leader(s.id), s.otherNode()
	s.isolate(to)
	r := l.table.replica(s.id)
	target := ids.ReplicaID(r.descriptor().ReplicaOn(uint64(to)).GetReplicaId())
	must(s.t, r.enqueue(multiraft.TaskFunc(func() { r.transferTo(target) }), 0))
	s.runUntilIdle()
	f()
	s.tick(12) // Raft gives up after an election timeout
	s.drop = nil
	if s.leader(s.id) != l {
		s.t.Fatal("the transfer did not fail")
	}
}

func TestASessionKeepsItsDeadlineAcrossTransfers(t *testing.T) {
	t.Parallel()
	s := newSessionWorld(t)
	if code := s.keepAlive(); code != kv.CodeOK {
		t.Fatal(code)
	}
	for range 4 {
		s.lasts(300 * time.Millisecond)
		s.transfer(1, s.leader(1).id%3+1) // takes 100 ms
	}
	s.lasts(300 * time.Millisecond)
	s.ends()
}

func TestASessionKeepsItsDeadlineAcrossReplicaChanges(t *testing.T) {
	t.Parallel()
	s := newSessionWorld(t)
	if code := s.keepAlive(); code != kv.CodeOK {
		t.Fatal(code)
	}
	s.lasts(testTTL - 600*time.Millisecond)
	follower := s.descriptor(1).ReplicaOn(uint64(s.leader(1).id%3 + 1))
	s.removeReplica(1, ids.ReplicaID(follower.GetReplicaId()))
	s.ends()
}

func TestALeaseKeepsItsDeadlineAcrossTransfers(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 10)
	for left := uint32(7); left < 10; left -= 3 {
		s.pass(3)
		s.transfer(s.id, s.otherNode())
		s.wantLeft(7, left-1, left)
	}
	s.pass(2)
	s.wantExpired(7)
}

// Leadership is transferred again before the new leader has loaded its leases.
func TestALeaseKeepsItsDeadlineAcrossTransfersInQuickSuccession(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 10)
	s.pass(5)
	first, second := s.leader(s.id), s.nodes[s.otherNode()]
	s.transferHoldingLoad(second)
	r := second.table.replica(s.id)
	back := ids.ReplicaID(r.descriptor().ReplicaOn(uint64(first.id)).GetReplicaId())
	must(t, r.enqueue(multiraft.TaskFunc(func() { r.transferTo(back) }), 0))
	s.runUntilIdle()
	second.holdJobs = false
	s.runUntilIdle()
	if s.leader(s.id) != first {
		t.Fatal("leadership did not move back")
	}
	s.wantLeft(7, 4, 5)
}

// transferHoldingLoad makes a node the leader, and leaves its read of the leases pending.
func (s *space) transferHoldingLoad(to *node) {
	s.t.Helper()
	execute := to.table.cfg.Execute
	to.table.cfg.Execute = func(job func()) {
		to.holdJobs = to.table.Leads(s.id)
		execute(job)
	}
	s.transfer(s.id, to.id)
	to.table.cfg.Execute = execute
	if all := to.table.replica(s.id).sessions; all == nil || all.loaded {
		s.t.Fatal("the new leader is not loading its leases")
	}
}

func TestANewLeaderAnswersForLeasesOnlyAfterLoadingThem(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 10)
	s.grant(8, 10)
	s.pass(5)
	next := s.nodes[s.otherNode()]
	s.transferHoldingLoad(next)
	query, renewal := next.start(s.ttlQuery(7)), s.ttlQuery(8)
	renewal.Limit = 1
	renewed := next.start(renewal)
	s.runUntilIdle()
	next.holdJobs = false
	s.runUntilIdle()
	if query.resp.Code != kv.CodeOK || query.resp.Count < 4 || query.resp.Count > 5 {
		t.Errorf("a lease with 5 s left is reported as %+v", query.resp)
	}
	wantCode(t, renewed.resp, kv.CodeOK)
	s.wantLeft(8, 9, 10)
}

func TestALongLeaseKeepsItsDeadlineAfterFailures(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 600)
	s.pass(100)
	for range 2 { // the second leader fails before its first periodic checkpoint
		l := s.leader(s.id)
		l.crash()
		s.wantLeft(7, 499, 510)
		l.restart()
		s.tick(10)
	}
	for _, n := range s.nodes[1:] {
		n.crash()
	}
	for _, n := range s.nodes[1:] {
		n.restart()
	}
	s.wantLeft(7, 499, 510)
	s.check()
}

func TestACheckpointDoesNotOutlastARenewal(t *testing.T) {
	t.Parallel()
	for name, renew := range map[string]func(s *space){
		"keep-alive": func(s *space) { wantCode(s.t, s.keepAlive(7), kv.CodeOK) },
		"revoke and grant": func(s *space) {
			must(s.t, s.run(&pb.LeaseRevokeRequest{ID: 7}, &pb.LeaseRevokeResponse{}))
			s.grant(7, 600)
		},
		"keep-alive at a leader that writes no checkpoints": func(s *space) {
			next := s.nodes[s.otherNode()]
			s.transferHoldingLoad(next)
			all := next.table.replica(s.id).sessions
			all.checkpoints.due = time.Hour
			next.holdJobs = false
			s.runUntilIdle()
			wantCode(s.t, s.keepAlive(7), kv.CodeOK)
			if all.checkpoints.last != 0 {
				s.t.Fatal("the leader wrote a checkpoint")
			}
		},
		"grant in flight during a checkpoint": func(s *space) {
			l := s.leader(s.id)
			r := l.table.replica(s.id)
			// The lease's row is gone, but the leader still has its deadline, as after a slow load.
			at := *r.sessions.known[7]
			must(s.t, s.run(&pb.LeaseRevokeRequest{ID: 7}, &pb.LeaseRevokeResponse{}))
			r.sessions.extend(7, at.due, at.ttl)
			r.sessions.checkpoints.due = 0
			l.start(s.request(&pb.LeaseGrantRequest{ID: 7, TTL: 600}))
			l.table.CheckTransactions()
			s.runUntilIdle()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t, nil)
			s.grant(7, 600)
			s.pass(35)
			renew(s)
			s.changeLeaderUnplanned(s.id, s.otherNode())
			s.wantLeft(7, 599, 600)
		})
	}
}

func TestTheRenewalOfACheckpointedLeaseWaitsForAQuorum(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 600)
	s.pass(35)
	l := s.leader(s.id)
	s.drop = func(_, _ ids.NodeID, m *multiraft.Message) bool { return len(m.Raft.GetEntries()) > 0 }
	renewal := s.ttlQuery(7)
	renewal.Limit = 1
	c := l.start(renewal)
	s.runUntilIdle()
	if c.count != 0 {
		t.Fatalf("got %+v while the old checkpoint is still in effect", c.resp)
	}
	s.drop = nil
	s.tick(5)
	wantCode(t, c.resp, kv.CodeOK)
}

func TestRegularRenewalsOfALeaseWriteNothing(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		ttl     int64
		unknown []int // seconds between the first renewals, from which the leader learns
		regular int
	}{
		"clientv3":             {ttl: 60, regular: 20},
		"clientv3, a bit late": {ttl: 100, regular: 34},
		"Patroni":              {ttl: 30, regular: 11},
		"at half of the TTL":   {ttl: 90, unknown: []int{45}, regular: 45},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t, nil)
			s.grant(7, c.ttl)
			wantCode(t, s.keepAlive(7), kv.CodeOK)
			for _, seconds := range c.unknown {
				s.pass(seconds)
				wantCode(t, s.keepAlive(7), kv.CodeOK)
			}
			r := s.leader(s.id).table.replica(s.id)
			for i := range 10 {
				s.pass(c.regular)
				applied := r.state.Load().applied
				wantCode(t, s.keepAlive(7), kv.CodeOK)
				if r.state.Load().applied != applied {
					t.Fatalf("renewal %d waited for a log entry", i)
				}
			}
		})
	}
}

func TestALeaseWhoseHolderDiesKeepsItsDeadlineBeforeAndAfterARenewalIsDue(t *testing.T) {
	t.Parallel()
	for _, idle := range []uint32{20, 89, 112} { // the renewal is due after 100 s
		s := newSpace(t, nil)
		s.grant(7, 300)
		wantCode(t, s.keepAlive(7), kv.CodeOK)
		s.pass(int(idle))
		s.changeLeaderUnplanned(s.id, s.otherNode())
		s.wantLeft(7, 299-idle, 310-idle)
	}
}

func TestARenewalAfterAFailedTransferOutlastsItsCheckpoint(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 9)
	s.pass(4)
	s.duringFailedTransfer(func() { wantCode(t, s.keepAlive(7), kv.CodeNotLeader) })
	wantCode(t, s.keepAlive(7), kv.CodeOK)
	s.tick(2)
	s.changeLeaderUnplanned(s.id, s.otherNode())
	s.wantLeft(7, 8, 9)
}

// A replica that ran a release without checkpoints has dropped the term from its applied state, and
// may have missed later checkpoints.
func TestAStoredCheckpointIsIgnoredAfterARollback(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 600)
	s.pass(35)
	s.tick(3) // the followers learn that the last checkpoint is committed
	next := s.nodes[s.otherNode()]
	r := next.table.replica(s.id)
	old := *r.state.Load()
	if old.checkpoint == 0 {
		t.Fatal("the follower has no checkpoint")
	}
	old.checkpoint = 0
	r.publish(&old)
	s.changeLeaderUnplanned(s.id, next.id)
	s.wantLeft(7, 599, 600)
}

func TestRenewingManyCheckpointedLeasesTakesFewEntries(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	const leases, abandoned = 50, 100
	s.grant(abandoned, 40)
	for id := range int64(leases) {
		s.grant(1+id, 600)
	}
	s.pass(32)
	r := s.leader(s.id).table.replica(s.id)
	applied := r.state.Load().applied
	for id := range int64(leases) {
		wantCode(t, s.keepAlive(1+id), kv.CodeOK)
	}
	if entries := r.state.Load().applied - applied; entries > maxRewrites+1 {
		t.Errorf("%d renewals took %d log entries", leases, entries)
	}
	s.changeLeaderUnplanned(s.id, s.otherNode())
	s.wantLeft(leases, 599, 600)
	s.wantLeft(abandoned, 7, 9)
}

func TestALeaseExpiresAfterRaftDropsItsRevoke(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 10)
	s.pass(1)
	s.duringFailedTransfer(func() {
		wantCode(t, s.leader(s.id).do(s.request(&pb.LeaseRevokeRequest{ID: 7})), kv.CodeNotLeader)
	})
	s.wantLeft(7, 7, 9)
	s.pass(10)
	s.wantExpired(7)
}

// A lease's expiry is queued behind its revocation and the grant of a new lease with the same ID.
func TestAnExpiryDoesNotEndTheNextLeaseWithItsID(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	s.grant(7, 2)
	s.pass(1)
	l := s.leader(s.id)
	s.wall += 1000
	l.start(s.request(&pb.LeaseRevokeRequest{ID: 7}))
	l.start(s.request(&pb.LeaseGrantRequest{ID: 7, TTL: 60}))
	l.table.CheckTransactions()
	s.runUntilIdle()
	s.wantLeft(7, 59, 60)
}

func TestSessionsThatAreDueTogetherEndInOneVisit(t *testing.T) {
	t.Parallel()
	s := newSessionWorld(t)
	const sessions = 2*maxExpiring + 1
	l := s.leader(1)
	row := l.do(&kv.Request{Verb: kv.VerbGet, Key: kv.SessionKey(testSession)}).Value
	for id := range uint64(sessions) {
		l.start(&kv.Request{Verb: kv.VerbPut, Key: kv.SessionKey(1 + id), Value: row})
		if id%256 == 0 {
			s.runUntilIdle()
		}
	}
	s.runUntilIdle()
	s.transfer(1, l.id%3+1)
	for len(s.ended) == 0 {
		s.pass(100 * time.Millisecond)
	}
	if len(s.ended) != sessions {
		t.Errorf("%d of %d sessions have expired", len(s.ended), sessions)
	}
}
