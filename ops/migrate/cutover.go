package migrate

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// quietPoll is the time between reads of the source's revision while a cutover waits.
const quietPoll = 50 * time.Millisecond

// errCutOver ends the goroutines of a session after a successful cutover.
var errCutOver = errors.New("the keyspace was cut over")

// cutover waits until clients have stopped changing the source, and opens the keyspace for writes.
func (m *migrator) cutover(ctx context.Context, source *member) error {
	m.Logf("waiting until no client has changed the source for %v", m.QuietPeriod)
	for maintained := time.Now(); ; {
		b, err := m.awaitQuiet(ctx, source)
		if err == nil {
			err = m.open(ctx, source, b)
		}
		change, used := errors.AsType[clientChange](err)
		if err != nil && !used {
			return err
		}
		if time.Since(maintained) > m.Interval {
			if used {
				m.Logf("still waiting, because the source has changed: %s", change.what)
			}
			if err := m.maintainOnce(ctx, source); err != nil {
				return err
			}
			maintained = time.Now()
		}
	}
}

// awaitQuiet returns after one quiet period, or at the first clientChange.
func (m *migrator) awaitQuiet(ctx context.Context, source *member) (*baseline, error) {
	revision, err := source.revision(ctx)
	if err != nil {
		return nil, err
	}
	began := time.Now()
	if _, err := m.copyLeases(ctx, source); err != nil {
		return nil, err
	}
	b := &baseline{revision: revision, leases: m.copied}
	for {
		if err := ctxtime.Sleep(ctx, quietPoll); err != nil {
			return nil, err
		}
		over := time.Since(began) >= m.QuietPeriod
		revision, err := source.revision(ctx)
		if err == nil && (over || revision != b.revision) {
			err = m.checkContents(ctx, source, b)
		}
		if err == nil {
			err = m.verify(ctx, source) // use the quiet period
		}
		if err != nil || over {
			return b, err
		}
	}
}

// open ends the migration and returns errCutOver. After nil or a clientChange, it may be retried.
//
// Leases may keep expiring at the source, so the keyspace stops at a recent revision instead of the
// last one. The final check shows that every later revision is an expiry. The keyspace still has
// those leases with their keys, and expires them itself.
func (m *migrator) open(ctx context.Context, source *member, b *baseline) error {
	// Work off any backlog first, so that the leases are read just before the cutover.
	if err := m.catchUp(ctx, source); err != nil {
		return err
	}
	if err := m.verify(ctx, source); err != nil {
		return err
	}
	if changed, err := m.copyAuth(ctx, source); changed || err != nil {
		return err
	}
	m.copied = nil // every lease needs its remaining time, and an ID may have been granted again
	leases, err := m.copyLeases(ctx, source)
	if err != nil {
		return err
	}
	b.leases = m.copied
	if err := m.catchUp(ctx, source); err != nil {
		return err
	}
	if err := m.applying.Acquire(ctx, 1); err != nil {
		return err
	}
	defer m.applying.Release(1)
	revision := m.applied.Load()
	if err := m.finishCopy(ctx, source); err != nil || m.record.Verified != revision {
		return err
	}
	record := proto.CloneOf(m.record) // if this attempt fails, the next save drops the baseline
	record.Baseline = b.encode(revision)
	if _, err := m.run(ctx, m.id.Record(record)); err != nil {
		return err
	}
	defer m.unfence(ctx, source)
	if err := m.fence(ctx, source); err != nil {
		return err
	}
	if err := m.checkUnchanged(ctx, source, b); err != nil {
		return err
	}
	m.opening = true
	// The outcome must be known even if the member fails now, or the user interrupts the command.
	s, err := m.run(context.WithoutCancel(ctx), m.id.Leases(&metapb.MigrationLeases{
		Granted: m.urgentLeases(leases), CutoverRevision: revision,
	}))
	refused := err == nil && s.Id != 0 || errors.Is(err, keyspace.ErrQuota)
	if m.mayBeOpen = m.mayBeOpen || !refused; err != nil || refused {
		return err
	}
	m.record, record.CutoverRevision = record, revision
	return errCutOver
}

// catchUp waits until the keyspace has the revision at which the source was when it was called.
func (m *migrator) catchUp(ctx context.Context, source *member) error {
	revision, err := source.revision(ctx)
	for err == nil && m.applied.Load() < revision {
		err = ctxtime.Sleep(ctx, quietPoll)
	}
	return err
}

// finishCopy makes the last comparisons. REQUIRES: m.applying is held.
func (m *migrator) finishCopy(ctx context.Context, source *member) error {
	if err := m.verify(ctx, source); err != nil {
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
	// A lease whose expiry has been applied must not remain: its holder could renew it, and would
	// not notice that it has lost its keys.
	_, err = m.copyLeases(ctx, source)
	return err
}

// urgentLeases returns the leases to write again with the cutover, in case that is delayed: a
// lease's time starts when it is written.
func (m *migrator) urgentLeases(leases []*metapb.MigrationLease) []*metapb.MigrationLease {
	ended := func(l *metapb.MigrationLease) bool { return m.copied[l.Id] == nil }
	left := func(l *metapb.MigrationLease) int64 { return l.TtlSeconds - int64(l.ElapsedSeconds) }
	leases = slices.DeleteFunc(leases, ended)
	slices.SortFunc(leases, func(a, b *metapb.MigrationLease) int {
		return cmp.Compare(left(a), left(b))
	})
	return leases[:min(len(leases), leasesPerRequest)]
}
