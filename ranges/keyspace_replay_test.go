package ranges

import (
	"bytes"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A retry's response is rebuilt from history, which GC may remove while the job waits.
func TestReplayOfACollectedProcedureHasUnknownOutcome(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	n, last := s.leader(s.id), int64(0)
	n.do(s.request(put("k", "before")))
	retried := s.request(put("k", "retried"))
	n.do(retried)
	n.holdJobs = true
	retry := n.start(retried)
	s.runUntilIdle()
	replay := n.jobs
	n.jobs, n.holdJobs = nil, false
	for range 3 {
		last = revision(t, n.do(s.request(put("k", "after"))))
	}
	must(t, s.run(&pb.CompactionRequest{Revision: last}, &pb.CompactionResponse{}))
	s.maintain(2)
	n.jobs = append(n.jobs, replay...)
	s.runUntilIdle()
	wantCode(t, retry.resp, kv.CodeUnknownOutcome)
}

func TestReplayNeverReadsACollectedRevision(t *testing.T) {
	t.Parallel()
	const last, compacted = 12, 7
	s := newSpace(t, nil)
	n := s.leader(s.id)
	for i := 2; i <= last; i++ {
		n.do(s.request(put("k", fmt.Sprint(i))))
	}
	requests, answers := map[int64]*kv.Request{}, map[int64][]byte{}
	for at := int64(2); at <= last; at++ {
		read := &pb.RangeRequest{Key: []byte("k"), Revision: at}
		requests[at] = s.request(&pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestRange{RequestRange: read}},
			{Request: &pb.RequestOp_RequestPut{RequestPut: put("other", "v")}},
		}})
		answers[at] = n.do(requests[at]).Value
	}
	must(t, s.run(&pb.CompactionRequest{Revision: compacted}, &pb.CompactionResponse{}))
	s.maintain(2)
	for at, request := range requests {
		if resp := n.do(request); at < compacted {
			wantCode(t, resp, kv.CodeUnknownOutcome)
		} else if resp.Code != kv.CodeOK || !bytes.Equal(resp.Value, answers[at]) {
			t.Errorf("the replay of a read at revision %d returns %+v, want %v", at, resp, answers[at])
		}
	}
}
