package ranges

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// newCountedSpace returns a keyspace with a row cache, whose count log holds about 16 changes.
func newCountedSpace(t *testing.T) *space {
	return newSpace(t, func(c *Config) { c.RowCacheBytes, c.Pieces = 1<<20, maxCountLogBytes/1024 })
}

// countAll returns the number of keys, and waits until it is cached.
func (s *space) countAll() int64 {
	defer s.leader(s.id).table.WaitRowCache()
	return s.get(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}).Count
}

// refuse has Raft refuse a request after it was evaluated, by starting a leadership transfer that
// cannot finish. The leader stays the same.
func (s *space) refuse(req *kv.Request) {
	s.t.Helper()
	l, to := s.leader(s.id), s.followers(s.id)[0]
	r := l.table.replica(s.id)
	s.isolate(to.id)
	transferee := ids.ReplicaID(r.descriptor().ReplicaOn(uint64(to.id)).GetReplicaId())
	must(s.t, r.enqueue(multiraft.TaskFunc(func() { r.transferTo(transferee) }), 0))
	s.runUntilIdle()
	failures := r.pending.failures
	wantCode(s.t, l.do(req), kv.CodeNotLeader)
	if r.pending.failures == failures {
		s.t.Fatal("the request was refused before it was evaluated")
	}
	s.tick(30)
	s.drop = nil
	s.tick(5)
}

// countAfterRefusedCreation returns the count of an empty keyspace in which a put has failed.
func (s *space) countAfterRefusedCreation() int64 {
	s.countAll()
	s.refuse(s.request(put("k", "v")))
	return s.countAll()
}

func TestFailedProcedureChangesNoCount(t *testing.T) {
	t.Parallel()
	if n := newCountedSpace(t).countAfterRefusedCreation(); n != 0 {
		t.Errorf("an empty keyspace has %d keys", n)
	}
}

func TestCachedCountFollowsCreationsAndDeletions(t *testing.T) {
	t.Parallel()
	s := newCountedSpace(t)
	l := s.leader(s.id)
	r, keys := l.table.replica(s.id), 0
	log := r.counts.Load()
	create := func(n int) {
		for range n {
			must(t, s.run(put(fmt.Sprint(keys), "v"), &pb.PutResponse{}))
			keys++
		}
	}
	const scanned = -1
	cached := func() int64 {
		state, start := r.state.Load(), append(slices.Clone(log.start), 0)
		return r.hotRows(state, state.lead.term).count(start, log.end, l.clock.Peek(),
			func() (int64, bool) { return scanned, false })
	}
	if create(3); log.bytes != 0 {
		t.Errorf("the log has %d bytes before the first count", log.bytes)
	}
	s.countAll()
	for range 20 {
		create(3)
		must(t, s.run(&pb.DeleteRangeRequest{Key: fmt.Append(nil, keys-1)}, &pb.DeleteRangeResponse{}))
		if keys--; cached() != int64(keys) {
			t.Fatalf("the cached count is %d, want %d", cached(), keys)
		}
		l.table.WaitRowCache()
	}
	if create(40); log.bytes != 0 {
		t.Errorf("the log has %d bytes long after the last count", log.bytes)
	}
	if n := cached(); n != scanned {
		t.Errorf("got the count %d from a log that has discarded changes", n)
	}
}

// randomWrite returns a request that may create and delete some of 20 keys.
func randomWrite(rng *rand.Rand) proto.Message {
	key := func() []byte { return []byte{byte('a' + rng.IntN(20))} }
	putOp := func(k []byte) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: k}}}
	}
	lease := 1 + rng.Int64N(3)
	switch rng.IntN(12) {
	case 0:
		return &pb.DeleteRangeRequest{Key: key(), RangeEnd: key()}
	case 1, 2, 3:
		return &pb.DeleteRangeRequest{Key: key()}
	case 4:
		return &pb.LeaseGrantRequest{ID: lease, TTL: keyspace.MinTTL}
	case 5, 6:
		return &pb.PutRequest{Key: key(), Lease: lease} // fails if the lease does not exist
	case 7, 8: // may create and delete the same key
		k := key()
		return &pb.TxnRequest{
			Compare: []*pb.Compare{{Key: key(), TargetUnion: &pb.Compare_Version{}}},
			Success: []*pb.RequestOp{putOp(k), putOp(key()), {Request: &pb.RequestOp_RequestDeleteRange{
				RequestDeleteRange: &pb.DeleteRangeRequest{Key: k},
			}}},
		}
	}
	return &pb.PutRequest{Key: key()}
}

// Every count equals the number of keys that a scan finds at the same revision: with writes in
// flight, at past revisions, after lease expiry, and after procedures that fail, are lost with their
// leader or are retried.
func TestCachedCountsMatchARecount(t *testing.T) {
	t.Parallel()
	for seed := range seedCount(3) {
		countsAgainstRecount(t, rand.New(rand.NewPCG(seed, 5)))
	}
}

func countsAgainstRecount(t *testing.T, rng *rand.Rand) {
	s := newCountedSpace(t)
	spans := [][2]string{{"\x00", "\x00"}, {"c", "k"}, {"k", "\x00"}, {"e", ""}}
	var sent []*kv.Request
	revision, checked := int64(1), 0
	for step := range 150 {
		l := s.leader(s.id)
		write := func() *kv.Request {
			sent = append(sent, s.request(randomWrite(rng)))
			return sent[len(sent)-1]
		}
		switch rng.IntN(30) {
		case 0:
			sent = append(sent, s.request(put(fmt.Sprint("d", step), "v")))
			s.refuse(sent[len(sent)-1])
		case 1: // the leader is lost before or after its entry has reached the followers
			l.start(write())
			if rng.IntN(2) == 0 {
				l.step()
			}
			s.isolate(l.id)
			s.tick(60)
			s.drop = nil
			s.tick(30)
		case 2, 3:
			s.transfer(s.id, s.followers(s.id)[0].id)
			l.start(write())
			s.leader(s.id).do(write())
			s.transfer(s.id, l.id)
		case 4, 5:
			s.pass(keyspace.MinTTL + 1)
		}
		l = s.leader(s.id)
		var asked []*pb.RangeRequest
		var calls []*call
		l.holdJobs = true
		for range rng.IntN(12) {
			switch rng.IntN(6) {
			case 0, 1:
				l.start(write())
			case 2:
				if len(sent) > 0 {
					retry := *sent[max(0, len(sent)-1-rng.IntN(8))]
					l.start(&retry)
				}
			default:
				span := spans[rng.IntN(len(spans))]
				r := &pb.RangeRequest{Key: []byte(span[0]), RangeEnd: []byte(span[1]), CountOnly: true}
				if rng.IntN(3) == 0 {
					r.Revision = max(1, revision-rng.Int64N(20))
				}
				query := s.query(r)
				query.Limit = rng.Uint32N(2) // the two read queues are served in any order
				asked, calls = append(asked, r), append(calls, l.start(query))
			}
			if rng.IntN(2) == 0 {
				s.runUntilIdle()
			}
		}
		slices.Reverse(l.jobs)
		l.holdJobs = false
		s.runUntilIdle()
		for i, r := range asked {
			got := &pb.RangeResponse{}
			wantCode(t, calls[i].resp, kv.CodeOK)
			must(t, keyspace.DecodeResponse(calls[i].resp.Value, got))
			revision = max(revision, got.Header.Revision)
			r.CountOnly, r.Revision = false, cmp.Or(r.Revision, got.Header.Revision)
			if want := len(s.get(r).Kvs); got.Count != int64(want) {
				t.Fatalf("step %d: %v: counted %d keys, want %d", step, r, got.Count, want)
			}
			checked++
		}
		l.table.WaitRowCache()
	}
	if checked < 100 || revision < 50 {
		t.Errorf("checked only %d counts in %d revisions", checked, revision)
	}
	s.check()
}

// The revision is compacted and collected while the query waits. Its incomplete count must be
// neither returned nor cached.
func TestAQueryOfARevisionThatIsCollectedMeanwhileFails(t *testing.T) {
	t.Parallel()
	s := newCountedSpace(t)
	l := s.leader(s.id)
	s.get(&pb.RangeRequest{Key: []byte("z"), CountOnly: true}) // starts the log
	for _, k := range []string{"a", "b", "c"} {
		must(t, s.run(put(k, "v"), &pb.PutResponse{}))
	}
	must(t, s.run(&pb.DeleteRangeRequest{Key: []byte("a")}, &pb.DeleteRangeResponse{}))
	must(t, s.run(put("b", "w"), &pb.PutResponse{})) // revision 6
	l.holdJobs = true
	late := l.start(s.query(&pb.RangeRequest{
		Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true, Revision: 4,
	}))
	s.runUntilIdle()
	queued := l.jobs
	l.jobs, l.holdJobs = nil, false
	must(t, s.run(&pb.CompactionRequest{Revision: 6}, &pb.CompactionResponse{}))
	s.maintain(5)
	l.jobs = append(l.jobs, queued...)
	s.runUntilIdle()
	wantCode(t, late.resp, kv.CodeOK)
	got := &pb.RangeResponse{}
	if err := keyspace.DecodeResponse(late.resp.Value, got); !errors.Is(err, rpctypes.ErrGRPCCompacted) {
		t.Errorf("got %v, %v, want a compaction error", got, err)
	}
	l.table.WaitRowCache()
	for range 3 {
		if n := s.countAll(); n != 2 {
			t.Errorf("counted %d keys, want 2", n)
		}
	}
}
