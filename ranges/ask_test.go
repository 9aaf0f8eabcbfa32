package ranges

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A question reads the head, and the changes later: a compaction in between may have taken some.
func TestAHistoryThatWasCompactedMeanwhileIsNotAnswered(t *testing.T) {
	t.Parallel()
	s := newSpace(t, nil)
	for _, value := range []string{"2", "3", "4", "5"} {
		must(t, s.run(put("a", value), &pb.PutResponse{}))
	}
	r := s.leader(s.id).table.replica(s.id)
	it, err := r.openKeyspace(s.head)
	must(t, err)
	defer func() { must(t, it.Close()) }()
	must(t, s.run(&pb.CompactionRequest{Revision: 4}, &pb.CompactionResponse{}))
	for from, want := range map[int64]kv.Code{
		2: kv.CodeUnavailable, 3: kv.CodeUnavailable, 5: kv.CodeOK,
	} {
		rd := &read{r: r, ts: hlc.MaxTimestamp - 1, req: s.question(&pb.WatchCreateRequest{
			Key: []byte("a"), StartRevision: from,
		})}
		wantCode(t, rd.ask(it), want)
	}
}
