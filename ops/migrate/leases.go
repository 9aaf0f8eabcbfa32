package migrate

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	leasesPerRequest = 4096
	leaseReaders     = 32 // concurrent calls to the source, on a short link
	// leaseGrace is the time in seconds that a lease's holder has to reach the keyspace after the
	// cutover, unless its TTL is shorter.
	leaseGrace = 60
)

// sourceLeases holds readings of the source's leases by ID.
type sourceLeases = map[int64]*metapb.SourceLease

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
	copied := sourceLeases{} // a baseline may share the old map
	for id := range theirs {
		if l := m.copied[id]; ours[id] && l != nil {
			copied[id] = l
		} else {
			missing = append(missing, id)
		}
	}
	for id := range ours {
		if !theirs[id] {
			revoked = append(revoked, id)
		}
	}
	read, clock, err := m.readLeases(ctx, source, missing)
	if err != nil {
		return nil, err
	}
	var granted []*metapb.MigrationLease
	for id, l := range read {
		// The keyspace tracks at most math.MaxUint32 seconds.
		left := max((l.LatestMillis-clock.latest()+999)/1000, leaseGrace)
		elapsed := max(min(l.TtlSeconds, math.MaxUint32)-left, 0)
		copied[id], granted = l, append(granted, &metapb.MigrationLease{
			Id: id, TtlSeconds: l.TtlSeconds, ElapsedSeconds: uint32(elapsed),
		})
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
	m.copied = copied
	return granted, nil
}

// readLeases returns those of the leases that the source still has, and the cluster's clock
// from before it read them.
func (m *migrator) readLeases(
	ctx context.Context, source *member, ids []int64,
) (_ sourceLeases, clock clusterClock, _ error) {
	if len(ids) == 0 {
		return nil, clock, nil
	}
	began := time.Now()
	before, err := source.probe(ctx)
	readers := roundtrip.Widen(leaseReaders, time.Since(began))
	if err != nil {
		return nil, clock, err
	}
	if clock, err = m.readClock(ctx); err != nil {
		return nil, clock, err
	}
	var mu sync.Mutex
	leases := sourceLeases{}
	group, reading := errgroup.WithContext(ctx)
	group.SetLimit(readers)
	for _, id := range ids {
		group.Go(func() error {
			sent := clock.earliest()
			r, err := source.timeToLive(reading, id)
			if r.GetGrantedTTL() <= 0 {
				return err
			}
			l := &metapb.SourceLease{Id: id, TtlSeconds: r.GrantedTTL, Term: before.RaftTerm}
			// etcd rounds toward zero, and lists an expired lease until it has revoked it.
			if l.LatestMillis = clock.latest() + (r.TTL+1)*1000; r.TTL > 0 {
				l.EarliestMillis = sent + r.TTL*1000
			}
			mu.Lock()
			defer mu.Unlock()
			leases[id] = l
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return nil, clock, err
	}
	after, err := source.probe(ctx)
	if err == nil && after.RaftTerm != before.RaftTerm {
		err = source.failed("read the leases", errors.New("the leader changed: try again"))
	}
	return leases, clock, err
}

// clusterClock is a reading of the cluster's clock. Deadlines use that clock, because another host
// may compare them.
type clusterClock struct {
	millis         int64
	sent, received time.Time
}

// earliest and latest bound the cluster's current time.
func (c clusterClock) earliest() int64 { return c.millis + time.Since(c.received).Milliseconds() }
func (c clusterClock) latest() int64   { return c.millis + time.Since(c.sent).Milliseconds() }

func (m *migrator) readClock(ctx context.Context) (clusterClock, error) {
	ctx, cancel := context.WithTimeout(ctx, m.Timeout)
	defer cancel()
	r := &kv.Request{Verb: kv.VerbAsk, Key: m.head, Value: keyspace.SettingsQuery()}
	// Steps of the cluster time take no time at the source, so they are left out.
	steps, err := clockstep.Show(ctx, m.c, m.Timeout)
	if err != nil {
		return clusterClock{}, &client.Error{
			Verb: "read the cluster time", Kind: client.ErrUnavailable, Detail: err.Error(),
		}
	}
	sent := time.Now()
	now, err := keyspaces.Call(ctx, m.c, r, &metapb.KeyspaceSettings{})
	return clusterClock{now.Wall() - steps.GetSkippedMillis(), sent, time.Now()}, err
}
