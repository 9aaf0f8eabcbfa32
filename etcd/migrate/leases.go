package migrate

import (
	"context"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	leasesPerRequest = 4096
	leaseReaders     = 32 // concurrent calls to the source
	// leaseGrace is the time in seconds that a lease's holder has to reach the keyspace after the
	// cutover, unless its TTL is shorter.
	leaseGrace = 60
)

func leaseSet(r *pb.LeaseLeasesResponse) map[int64]bool {
	set := make(map[int64]bool, len(r.GetLeases()))
	for _, l := range r.GetLeases() {
		set[l.ID] = true
	}
	return set
}

func (m *migrator) leases(ctx context.Context) (map[int64]bool, error) {
	r := &pb.LeaseLeasesResponse{}
	err := m.query(ctx, &pb.LeaseLeasesRequest{}, r)
	return leaseSet(r), err
}

// copyLeases gives the keyspace the source's leases, and returns those that it wrote. It skips the
// ones that m.copied lists.
func (m *migrator) copyLeases(
	ctx context.Context, source *member,
) ([]*metapb.MigrationLease, error) {
	ours, err := m.leases(ctx)
	if err != nil {
		return nil, err
	}
	theirs, err := source.leases(ctx)
	if err != nil {
		return nil, err
	}
	var missing, revoked []int64
	for id := range theirs {
		if !ours[id] || !m.copied[id] {
			missing = append(missing, id)
		}
	}
	for id := range ours {
		if !theirs[id] {
			revoked = append(revoked, id)
		}
	}
	granted, err := readLeases(ctx, source, missing)
	if err != nil {
		return nil, err
	}
	for some := range slices.Chunk(revoked, leasesPerRequest) {
		if _, err := m.run(ctx, m.id.Leases(&metapb.MigrationLeases{Revoked: some})); err != nil {
			return nil, err
		}
	}
	for some := range slices.Chunk(granted, leasesPerRequest) {
		if _, err := m.run(ctx, m.id.Leases(&metapb.MigrationLeases{Granted: some})); err != nil {
			return nil, err
		}
	}
	m.copied = theirs
	return granted, nil
}

// readLeases returns those of the leases that the source still has.
func readLeases(
	ctx context.Context, source *member, ids []int64,
) ([]*metapb.MigrationLease, error) {
	list := make([]*metapb.MigrationLease, len(ids))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(leaseReaders)
	for i, id := range ids {
		group.Go(func() error {
			r, err := source.timeToLive(ctx, id)
			if ttl := r.GetGrantedTTL(); ttl > 0 {
				// The keyspace tracks at most math.MaxUint32 seconds. etcd rounds the rest down.
				elapsed := min(ttl, math.MaxUint32) - max(r.TTL+1, leaseGrace)
				list[i] = &metapb.MigrationLease{
					Id: id, TtlSeconds: ttl, ElapsedSeconds: uint32(max(elapsed, 0)),
				}
			}
			return err
		})
	}
	err := group.Wait()
	return slices.DeleteFunc(list, func(l *metapb.MigrationLease) bool { return l == nil }), err
}
