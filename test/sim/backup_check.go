package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	backuphistory "github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// momentsChecked is how many moments of each kind a run restores.
const momentsChecked = 4

// check compares what package history reads from the backup with the committed versions.
func (x *backups) check() error {
	if !x.sim.options.Backups {
		return nil
	}
	x.collect()
	ctx := context.Background()
	b, err := format.Open(ctx, x.objects, nil)
	if err != nil {
		return err
	}
	versions := slices.SortedFunc(maps.Values(x.committed), rows.Compare)
	if err := x.checkLog(ctx, b, versions); err != nil {
		return fmt.Errorf("the backup's log: %w", err)
	}
	first := x.logEnd
	for _, base := range x.bases {
		first = min(first, base.To)
	}
	restorable := versionsIn(versions, first, x.logEnd)
	moments := []hlc.Timestamp{first, x.logEnd}
	for range momentsChecked {
		// An error in a base shows best at its first moment, before the log overwrites it.
		moments = append(moments, x.bases[x.rand.IntN(len(x.bases))].To)
		if len(restorable) == 0 {
			continue
		}
		at := restorable[x.rand.IntN(len(restorable))].Timestamp
		moments = append(moments, at-hlc.Timestamp(x.rand.IntN(2)))
		if err := x.checkHole(ctx, versions, at); err != nil {
			return fmt.Errorf("the backup at %d, without the log files for that moment: %w", at, err)
		}
	}
	for _, at := range moments {
		if err := checkState(ctx, b, versions, at); err != nil {
			return fmt.Errorf("the backup at %d: %w", at, err)
		}
		x.sim.count("backup_moments_restored")
	}
	return nil
}

// versionsIn returns the versions in (after, upto].
func versionsIn(versions []rows.Row, after, upto hlc.Timestamp) []rows.Row {
	return slices.DeleteFunc(slices.Clone(versions), func(v rows.Row) bool {
		return v.Timestamp <= after || v.Timestamp > upto
	})
}

// checkLog checks that the log holds every version since the start of the timeline, and no other.
func (x *backups) checkLog(ctx context.Context, b *format.Backup, versions []rows.Row) error {
	snapshot, err := backuphistory.Find(ctx, b, x.logEnd)
	if err != nil {
		return err
	}
	start := hlc.Timestamp(x.timeline)
	log, err := snapshot.Changes(ctx, start, backuphistory.Options{})
	if err != nil {
		return err
	}
	return errors.Join(compareRows(log, versionsIn(versions, start, x.logEnd)), log.Close())
}

func checkState(
	ctx context.Context, b *format.Backup, versions []rows.Row, at hlc.Timestamp,
) error {
	snapshot, err := backuphistory.Find(ctx, b, at)
	if err != nil {
		return err
	}
	state, err := snapshot.Open(ctx, backuphistory.Options{})
	if err != nil {
		return err
	}
	want := slices.CompactFunc(versionsIn(versions, 0, at), func(a, b rows.Row) bool {
		return bytes.Equal(a.Key, b.Key)
	})
	want = slices.DeleteFunc(want, func(v rows.Row) bool { return v.Deleted || isRemovedHead(v) })
	got, err := rows.Collect(state.Rows(ctx, format.AllKeys()))
	if err == nil {
		err = compareRows(rows.FromSlice(slices.DeleteFunc(got, isRemovedHead)), want)
	}
	return errors.Join(err, state.Close())
}

// checkHole deletes the log files that cover a moment from a copy of the backup. Restoring that
// moment must then fail, unless a base backup alone gives the right state.
func (x *backups) checkHole(ctx context.Context, versions []rows.Row, at hlc.Timestamp) error {
	objects := x.objects.Clone()
	b, err := format.Open(ctx, objects, nil)
	if err != nil {
		return err
	}
	logs, err := b.Logs(ctx, x.timeline, at-1)
	for _, file := range logs {
		if file.From < at {
			err = errors.Join(err, objects.Delete(ctx, file.String()))
		}
	}
	if err != nil {
		return err
	}
	err = checkState(ctx, b, versions, at)
	if errors.Is(err, format.ErrDamaged) || errors.Is(err, backuphistory.ErrNotCovered) {
		x.sim.count("backup_holes_refused")
		return nil
	}
	return err
}

func compareRows(it rows.Iterator, want []rows.Row) error {
	for ; ; want = want[1:] {
		got, err := it.Next()
		switch {
		case err == io.EOF && len(want) == 0:
			return nil
		case err != nil && err != io.EOF:
			return err
		case err == io.EOF || len(want) > 0 && rows.Compare(got, want[0]) > 0:
			return fmt.Errorf("%q at %d is missing", want[0].Key, want[0].Timestamp)
		case len(want) == 0 || rows.Compare(got, want[0]) < 0:
			return fmt.Errorf("%q at %d should not be there", got.Key, got.Timestamp)
		case got.Deleted != want[0].Deleted || got.Expiry != want[0].Expiry ||
			!bytes.Equal(got.Value, want[0].Value):
			return fmt.Errorf("%q at %d has the wrong value", got.Key, got.Timestamp)
		}
	}
}
