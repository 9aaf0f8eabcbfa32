package etcd

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

func TestTheTermIsThatOfTheLatestLeaderThatResponded(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	const first, second, third = 1 << 40, 2 << 40, 3 << 40
	expect := func(elected uint64, want hlc.Timestamp) {
		t.Helper()
		p.backend.elected.Store(elected)
		r, err := p.Range(p.ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
		if err != nil || r.Header.RaftTerm != uint64(want.Wall()) {
			t.Errorf("got %v, %v, want term %d", r.GetHeader(), err, want.Wall())
		}
	}
	expect(first, first)
	expect(second, second)
	expect(0, second) // a leader of an earlier release
	p.loseLeader()
	expect(third, second)
}

func TestALeaderWithoutATermDoesNotMakeTheNodeLookStale(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	expect := func(want uint64) {
		t.Helper()
		r, err := p.Range(p.ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
		if err != nil || r.Header.RaftTerm != want {
			t.Errorf("got %v, %v, want term %d", r.GetHeader(), err, want)
		}
	}
	expect(0)
	p.loseLeader()
	expect(firstTerm)
}
