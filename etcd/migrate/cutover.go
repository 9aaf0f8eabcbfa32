package migrate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// quietPoll is the time between reads of the source's revision while a cutover waits.
const quietPoll = 50 * time.Millisecond

// errCutOver ends the goroutines of a session after a successful cutover.
var errCutOver = errors.New("the keyspace was cut over")

// ErrSourceUsed means that a client has written to the source after the cutover.
var ErrSourceUsed = errors.New("the source has changed since the cutover")

// cutover waits until the source has stopped changing, and opens the keyspace for writes.
func (m *migrator) cutover(ctx context.Context, source *member) error {
	m.Logf("waiting until the source has not changed for %v", m.QuietPeriod)
	last, changed, maintained := int64(0), time.Now(), time.Now()
	for {
		revision, err := source.revision(ctx)
		if err != nil {
			return err
		}
		switch {
		case time.Since(maintained) > m.Interval && revision != last:
			err, maintained = m.maintainOnce(ctx, source), time.Now()
		case revision != last || m.applied.Load() != revision:
		case m.record.Verified < revision: // use the quiet period
			err = m.verify(ctx, source)
		case time.Since(changed) >= m.QuietPeriod:
			err = m.open(ctx, source, revision)
			changed = time.Now()
		}
		if err != nil {
			return err
		}
		if revision != last {
			last, changed = revision, time.Now()
		}
		if err := sleep(ctx, quietPoll); err != nil {
			return err
		}
	}
}

// open ends the migration and returns errCutOver, or returns nil if the source changes meanwhile.
// REQUIRES: the keyspace is at the revision, and has been verified up to it.
func (m *migrator) open(ctx context.Context, source *member, revision int64) error {
	if changed, err := m.copyAuth(ctx, source); changed || err != nil {
		return err
	}
	s, err := m.status(ctx)
	if err != nil {
		return err
	}
	if err := m.compact(ctx, 0, s.Compacted); err != nil {
		return err
	}
	if err := m.compareCounts(ctx, source); err != nil {
		return err
	}
	m.copied = nil // every lease needs its remaining time, and an ID may have been granted again
	leases, err := m.copyLeases(ctx, source)
	if err != nil {
		return err
	}
	ours, err := m.leases(ctx)
	if err != nil {
		return err
	}
	theirs, err := source.leases(ctx)
	if err != nil || !maps.Equal(ours, theirs) {
		return err
	}
	if now, err := source.revision(ctx); err != nil || now != revision {
		return err
	}
	// A lease's time starts when it is written. Write the most urgent ones again with the cutover,
	// in case that is delayed.
	left := func(l *metapb.MigrationLease) int64 { return l.TtlSeconds - int64(l.ElapsedSeconds) }
	slices.SortFunc(leases, func(a, b *metapb.MigrationLease) int {
		return cmp.Compare(left(a), left(b))
	})
	m.opening = true
	// The outcome must be known even if the member fails now, or the user interrupts the command.
	s, err = m.run(context.WithoutCancel(ctx), m.id.Leases(&metapb.MigrationLeases{
		Granted: leases[:min(len(leases), leasesPerRequest)], CutoverRevision: revision,
	}))
	if err != nil || s.Id != 0 {
		return err
	}
	return errCutOver
}

// checkSourceUnused returns an error that wraps ErrSourceUsed if a client has changed the source's
// keys after a revision. Deletions of keys with a lease do not count, because the source's leases
// expire once their holders have moved.
func checkSourceUnused(ctx context.Context, source *member, cutover int64) error {
	last, err := source.revision(ctx)
	if err != nil || last <= cutover {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	err = source.watch(ctx, cutover+1, true, func(r *pb.WatchResponse) error {
		for _, e := range r.Events {
			if e.Type == mvccpb.Event_PUT || e.PrevKv.GetLease() == 0 {
				return fmt.Errorf("%w, first the key %.80q at revision %d: stop the client that still uses the source, and repeat its writes, which \"etcdctl watch --prefix '' --rev %d\" lists", ErrSourceUsed, e.Kv.GetKey(), e.Kv.GetModRevision(), cutover+1)
			}
		}
		if !r.Fragment && r.Events[len(r.Events)-1].Kv.GetModRevision() >= last {
			return errStop
		}
		return nil
	})
	if _, compacted := errors.AsType[compactedError](err); compacted {
		return fmt.Errorf("%w, and %w, so the changes are unknown: stop the source", ErrSourceUsed, err)
	}
	return err
}
