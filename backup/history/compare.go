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
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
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
// the log give at that part's timestamp. It decodes every object involved once. If the caller has
// decoded all parts already, it skips those that both list and that the log does not change.
func compare(
	ctx context.Context, b *format.Backup, t *Timeline, previous, base format.Object,
	tempDir string, decoded bool, read func(bytes int64),
) (err error) {
	old, err := b.ReadManifest(ctx, previous)
	if err != nil {
		return err
	}
	parts, err := b.ReadManifest(ctx, base)
	if err != nil {
		return err
	}
	sources, err := wholeLogSources(ctx, b, t, previous.From, base.To, newSpanSet())
	if err != nil {
		return err
	}
	changed := map[*format.Part]bool{}
	sorter, err := sortLog(ctx, b, sources, tempDir, func(r *rows.Row) bool {
		part := &parts[sort.Search(len(parts), func(i int) bool { // the parts tile all keys
			return bytes.Compare(parts[i].Span.End, r.Key) > 0
		})]
		if r.Timestamp > part.Timestamp {
			return false
		}
		changed[part] = true
		return true
	}, strictly(read))
	if err != nil {
		return err
	}
	log, err := sorter.Sort(ctx)
	if err != nil {
		return err
	}
	shared := sharedSpans(old, parts)
	earlier := slices.DeleteFunc(partSources(old, newSpanSet()), func(s source) bool {
		return shared.overlaps(s.span)
	})
	later := slices.DeleteFunc(partSources(parts, newSpanSet()), func(s source) bool {
		return decoded && !changed[s.part] && shared.overlaps(s.span)
	})
	want := rows.Newest(rows.Merge(iterateParts(ctx, b, earlier, prefetchBytes/2, read), log))
	got := iterateParts(ctx, b, later, prefetchBytes/2, read)
	mismatch := &MismatchError{Base: base.Name, Previous: previous.Name}
	err = errors.Join(diff(want, got, shared, mismatch), want.Close(), got.Close())
	if err == nil && mismatch.Keys > 0 {
		return mismatch
	}
	return err
}

// sharedSpans returns the spans for which two base backups list the same object.
func sharedSpans(old, parts []format.Part) spanSet {
	spans := map[format.Name]format.Span{}
	for _, p := range old {
		spans[p.Object.Name] = p.Span
	}
	var shared []format.Span
	for _, p := range parts {
		s := spans[p.Object.Name]
		if p.Rows > 0 && bytes.Equal(s.Start, p.Span.Start) && bytes.Equal(s.End, p.Span.End) {
			shared = append(shared, s)
		}
	}
	if len(shared) == 0 {
		return nil
	}
	return newSpanSet(shared...)
}

// diff counts the keys in which the state b differs from a, which has the newest version of each
// key, including deletions. In the shared spans, a has only the log: the rows of b are also those
// of the previous base backup, and are right unless the log has a version that is as new.
func diff(a, b rows.Iterator, shared spanSet, result *MismatchError) error {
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
		var same bool
		switch {
		case order < 0:
			same = x.Deleted || isRemovedKeyspace(x)
		case order > 0 || x.Timestamp < y.Timestamp:
			same = shared.contains(y.Key)
		default:
			same = !x.Deleted && x.Timestamp == y.Timestamp && x.Expiry == y.Expiry &&
				bytes.Equal(x.Value, y.Value)
		}
		if !same {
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

// isRemovedKeyspace reports whether a merge may drop a row, without a deletion in the log.
func isRemovedKeyspace(row rows.Row) bool {
	if !kv.IsKeyspaceHead(row.Key) {
		return false
	}
	head, err := keyspace.DecodeHead(row.Value)
	return err == nil && head.Removed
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
	read := progress(opts.Progress)
	if previous, ok := predecessor(t.Bases, base.Name); ok {
		err = compare(ctx, b, t, previous.Object, base, opts.TempDir, false, read)
	} else {
		err = decodeBase(ctx, b, t, base, read)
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
	logs, err := wholeLogSources(ctx, b, t, base.From, base.To, newSpanSet())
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
	return d.each(b, func(rows.Row) error { return nil })
}
