package etcd

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Until the cutover, the source decides when a lease expires, and it may have leases that are not
// copied yet. So a keep-alive may neither confirm a lease nor report it as expired.
func TestKeepAlivesFailUntilTheCutover(t *testing.T) {
	t.Parallel()
	const id, revision, copied, notCopied, ttl = keyspace.Migration(1), 5, 7, 8, 60
	m := newMemory()
	s := serve(t, m)
	put(t, s, "k")
	do(t, s.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("k")})
	run := func(requests ...[]byte) {
		for _, request := range requests {
			r := &kv.Request{Verb: kv.VerbRun, Key: kv.KeyspaceHead(DefaultKeyspace), Value: request}
			if resp, err := m.Do(t.Context(), r); err != nil || !keyspace.Succeeded(resp.Value) {
				t.Fatalf("a step of the migration returned %v, %v", resp, err)
			}
		}
	}
	leases := pb.NewLeaseClient(connect(t, s))
	renew := func(lease int64) (*pb.LeaseKeepAliveResponse, error) {
		stream, err := leases.LeaseKeepAlive(t.Context())
		if err != nil {
			return nil, err
		}
		_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}) // Recv reports the error
		return stream.Recv()
	}
	run(id.Begin(&metapb.MigrationRecord{}), id.Reset(&metapb.MigrationRecord{Verified: revision}),
		id.Wrap(keyspace.Encode(keyspace.BeginImport(1))),
		id.Wrap(keyspace.Encode(keyspace.FinishImport(1, revision))),
		id.Leases(&metapb.MigrationLeases{Granted: []*metapb.MigrationLease{{Id: copied, TtlSeconds: ttl}}}))
	for _, lease := range []int64{copied, notCopied} {
		if resp, err := renew(lease); status.Code(err) != codes.Unavailable {
			t.Errorf("lease %d before the cutover: %v, %v; want Unavailable", lease, resp, err)
		}
	}
	run(id.Leases(&metapb.MigrationLeases{CutoverRevision: revision}))
	if resp, err := renew(copied); err != nil || resp.TTL != ttl {
		t.Errorf("after the cutover: %v, %v", resp, err)
	}
}
