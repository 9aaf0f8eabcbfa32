package history

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sort"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// MismatchError reports that a base backup differs from its predecessor plus the log, although all
// objects are intact. Either the log lacks a change, or one of the base backups is wrong. A new
// base backup that reuses no part does not depend on any of them.
type MismatchError struct {
	Base, Previous format.Name
	Keys           int64  // how many keys differ
	First          []byte // the first of them, which the message omits because it may be logged
}

// Error implements error.
func (e *MismatchError) Error() string {
	return fmt.Sprintf("base backup %v differs from the previous one plus the log (differing keys: %d), so restores to moments after %s may be wrong; this is a bug, please report it", e.Base, e.Keys, timeOf(e.Previous.To))
}

// predecessor returns the base backup that another one can be compared with.
func predecessor(bases []Base, base format.Name) (Base, bool) {
	for _, p := range slices.Backward(bases) {
		if p.Name != base && p.To <= base.From && p.continuous() && !p.Missing {
			return p, true
		}
	}
	return Base{}, false
}

// compare checks that each part of a base backup holds the state that the previous base backup and
// the log give at that part's timestamp. It decodes every object involved.
func compare(
	ctx context.Context, b *format.Backup, t *Timeline, previous, base format.Object,
	tempDir string, read func(bytes int64),
) (err error) {
	old, err := b.ReadManifest(ctx, previous)
	if err != nil {
		return err
	}
	parts, err := b.ReadManifest(ctx, base)
	if err != nil {
		return err
	}
	links, err := t.chain(previous.From, base.To)
	if err != nil {
		return err
	}
	sources, err := logSources(ctx, b, links, newSpanSet())
	if err != nil {
		return err
	}
	sorter, err := sortLog(ctx, b, sources, tempDir, func(r rows.Row) bool {
		if r.Timestamp <= base.From {
			return true
		}
		i := sort.Search(len(parts), func(i int) bool {
			return bytes.Compare(parts[i].Span.End, r.Key) > 0
		})
		return r.Timestamp <= parts[i].Timestamp // the parts tile all keys, so one is found
	}, read)
	if err != nil {
		return err
	}
	log, err := sorter.Sort(ctx)
	if err != nil {
		return err
	}
	want := state(iterateParts(ctx, b, old, format.AllKeys(), prefetchBytes/2, read), log)
	got := iterateParts(ctx, b, parts, format.AllKeys(), prefetchBytes/2, read)
	mismatch := &MismatchError{Base: base.Name, Previous: previous.Name}
	err = errors.Join(diff(want, got, mismatch), want.Close(), got.Close())
	if err == nil && mismatch.Keys > 0 {
		return mismatch
	}
	return err
}

// diff counts the keys in which two states differ.
func diff(a, b rows.Iterator, result *MismatchError) error {
	x, errA := a.Next()
	y, errB := b.Next()
	for {
		var order int
		switch {
		case errA != nil && errA != io.EOF:
			return errA
		case errB != nil && errB != io.EOF:
			return errB
		case errA != nil && errB != nil:
			return nil
		case errA != nil:
			order = 1
		case errB != nil:
			order = -1
		default:
			order = bytes.Compare(x.Key, y.Key)
		}
		if order != 0 || x.Timestamp != y.Timestamp || x.Expiry != y.Expiry ||
			!bytes.Equal(x.Value, y.Value) {
			if result.Keys++; result.Keys == 1 && order <= 0 {
				result.First = bytes.Clone(x.Key)
			} else if result.Keys == 1 {
				result.First = bytes.Clone(y.Key)
			}
		}
		if order <= 0 {
			x, errA = a.Next()
		}
		if order >= 0 {
			y, errB = b.Next()
		}
	}
}

// VerifyBase checks one base backup and, if it passes, marks it as verified, which allows Prune to
// rely on it. It decodes all the objects that the base backup needs, and compares it with its
// predecessor, if it has one. Of opts, it uses only TempDir and Progress, whose total is 0.
//
// An error that matches format.ErrDamaged, or is a *MismatchError, will not go away with a retry.
// The next base backup must then reuse no part.
func VerifyBase(ctx context.Context, b *format.Backup, base format.Object, opts Options) error {
	t, err := loadTimeline(ctx, b, base.Timeline, func(bases []Base) hlc.Timestamp {
		if previous, ok := predecessor(bases, base.Name); ok {
			return previous.From
		}
		return base.From
	})
	if err != nil {
		return err
	}
	if previous, ok := predecessor(t.Bases, base.Name); ok {
		err = compare(ctx, b, t, previous.Object, base, opts.TempDir, progress(opts.Progress))
	} else {
		err = decodeBase(ctx, b, t, base, progress(opts.Progress))
	}
	if _, mismatch := errors.AsType[*MismatchError](err); mismatch {
		// No checksum shows this, so without the mark a restore would not know.
		mark := format.Mark{Base: base.Name, State: format.Mismatched, At: base.To}
		return cmp.Or(b.WriteMark(ctx, mark), err)
	}
	if err != nil {
		return err
	}
	// The mark also attests that the log reached this far.
	at := t.reach(base.To)
	return b.WriteMark(ctx, format.Mark{Base: base.Name, State: format.Verified, At: at})
}

// decodeBase decodes the objects that the first moment of a base backup needs.
func decodeBase(
	ctx context.Context, b *format.Backup, t *Timeline, base format.Object, read func(bytes int64),
) error {
	parts, err := b.ReadManifest(ctx, base)
	if err != nil {
		return err
	}
	links, err := t.chain(base.From, base.To)
	if err != nil {
		return err
	}
	logs, err := logSources(ctx, b, links, newSpanSet())
	if err != nil {
		return err
	}
	return fetchAll(ctx, b, append(logs, partSources(parts, newSpanSet())...),
		func(d *download) error {
			defer read(d.Size)
			return d.decode(b)
		})
}

// decode returns an error unless the download succeeded and all its rows are valid.
func (d *download) decode(b *format.Backup) error {
	if d.err != nil {
		return d.err
	}
	return d.each(b, d.blob, func(rows.Row) error { return nil })
}
