package ranges

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func prefixEnd(prefix string) []byte { return []byte(strings.TrimSuffix(prefix, "/") + "0") }

// lockRequest is the transaction of etcd's mutex: it adds a key, and reads the oldest of its prefix.
func lockRequest(prefix, id string) *pb.TxnRequest {
	return &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestPut{RequestPut: put(prefix+id, "")}},
		{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{
			Key: []byte(prefix), RangeEnd: prefixEnd(prefix), Limit: 1,
			SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_ASCEND,
		}}},
	}}
}

func deletePrefix(prefix string) *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix), PrevKv: true}
}

// runTogether starts all requests before any is applied, and returns the log entries that they take.
func (s *space) runTogether(requests []proto.Message) (calls []*call, entries ids.Index) {
	l := s.leader(s.id)
	for _, m := range requests {
		calls = append(calls, l.start(s.request(m)))
	}
	before := l.table.replica(s.id).state.Load().applied
	s.runUntilIdle()
	for _, c := range calls {
		wantCode(s.t, c.resp, kv.CodeOK)
	}
	return calls, l.table.replica(s.id).state.Load().applied - before
}

// exclusiveTxn adds a read of the first revision to a put, which makes it run exclusively.
func exclusiveTxn(p *pb.PutRequest) *pb.TxnRequest {
	past := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("l"), Revision: 1}
	return &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestRange{RequestRange: past}},
		{Request: &pb.RequestOp_RequestPut{RequestPut: p}},
	}}
}

func TestShortScansShareALogEntry(t *testing.T) {
	t.Parallel()
	var requests []proto.Message
	for i := range int64(15) {
		name := fmt.Sprintf("lock/%d/", i)
		requests = append(requests, lockRequest(name, "a"), deletePrefix(name),
			&pb.LeaseGrantRequest{ID: i + 1, TTL: 60}, &pb.LeaseRevokeRequest{ID: i + 1})
	}
	if _, entries := newSpace(t, nil).runTogether(requests); entries > 5 {
		t.Errorf("%d requests took %d log entries", len(requests), entries)
	}
}

// Each keyspace gets the same requests, one in bursts and the other one at a time.
func TestPipelinedScansAnswerLikeSerialOnes(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(3, 4))
	together, serial := newSpace(t, nil), newSpace(t, nil)
	for round := range 30 {
		var requests []proto.Message
		for i := range 20 {
			prefix, lease := fmt.Sprintf("p%d/", rng.IntN(2)), 1+rng.Int64N(2)
			leased := put(fmt.Sprint(prefix, rng.IntN(8)), fmt.Sprint(round, i))
			leased.Lease = lease
			requests = append(requests, []proto.Message{
				lockRequest(prefix, fmt.Sprint(rng.IntN(8))), lockRequest(prefix, fmt.Sprint(rng.IntN(8))),
				leased, leased, deletePrefix(prefix), &pb.DeleteRangeRequest{Key: leased.Key},
				&pb.LeaseGrantRequest{ID: lease, TTL: 600}, &pb.LeaseRevokeRequest{ID: lease},
			}[rng.IntN(8)])
		}
		calls, _ := together.runTogether(requests)
		for i, m := range requests {
			alone, _ := serial.runTogether([]proto.Message{m})
			if got, want := calls[i].resp.Value, alone[0].resp.Value; string(got) != string(want) {
				t.Fatalf("round %d, request %d, %v: got %q, want %q", round, i, m, got, want)
			}
		}
	}
}

// The trial run sees an empty prefix, and only the Raft worker finds that the scan is long.
func TestAScanBeyondItsBudgetRunsExclusively(t *testing.T) {
	t.Parallel()
	for n, value := range map[int]string{2 * maxPipelinedKeys: "", 3: strings.Repeat("v", maxPipelinedBytes/2)} {
		s := newSpace(t, nil)
		var requests []proto.Message
		for i := range n {
			requests = append(requests, put(fmt.Sprint("p/", i), value))
		}
		runs := *s.runs
		calls, _ := s.runTogether(append(requests, deletePrefix("p/")))
		out := &pb.DeleteRangeResponse{}
		must(t, keyspace.DecodeResponse(calls[n].resp.Value, out))
		if runs = *s.runs - runs - n; int(out.Deleted) != n || runs != 3 {
			t.Errorf("%d runs deleted %d of %d keys", runs, out.Deleted, n)
		}
	}
}

func TestAScanThatWritesNothingWaitsForTheDeletionsThatItSaw(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	l := s.leader(s.id)
	must(t, s.run(put("p/a", ""), &pb.PutResponse{}))
	s.drop = func(from, _ ids.NodeID, _ *multiraft.Message) bool { return from == l.id }
	l.start(s.request(deletePrefix("p/")))
	second := l.start(s.request(deletePrefix("p/")))
	if s.runUntilIdle(); second.count != 0 {
		t.Fatalf("answered without a quorum: %v", second.resp)
	}
	s.drop = nil
	s.tick(3)
	wantCode(t, second.resp, kv.CodeOK)
}
