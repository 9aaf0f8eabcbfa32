package etcd

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The recipe for a full keyspace is "compact && defrag && alarm disarm". If no garbage is left, the
// second step must still end within etcdctl's timeout.
func TestDefragmentBelowTheQuotaEndsBeforeEtcdctlGivesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMemory()
		m.size = 9000
		s, ctx := serve(t, m), t.Context()
		quota := &metapb.KeyspaceSettings{QuotaBytes: new(int64(10_000))}
		if err := s.execute(ctx, quota, &metapb.KeyspaceSettings{}, 0); err != nil {
			t.Fatal(err)
		}
		must(s.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE}))(t)
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		began := time.Now()
		must(s.Defragment(ctx, &pb.DefragmentRequest{}))(t)
		if time.Since(began) < defragGrace {
			t.Error("the call did not wait for garbage collection to make room")
		}
	})
}
