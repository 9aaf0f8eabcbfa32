package keyspaces

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"slices"

	"golang.org/x/sync/errgroup"

	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// leasedKeysInFlight is how many keys ChangeLeaseIDs reads concurrently.
const leasedKeysInFlight = 32

// leaseIDs gives the leases of one keyspace new IDs; see model.LeaseMask.
type leaseIDs struct {
	head []byte
	mask model.LeaseMask
}

func newLeaseIDs(head []byte) leaseIDs { return leaseIDs{head, model.NewLeaseMask(rand.Int64())} }

func (l leaseIDs) apply(row rows.Row) rows.Row {
	if key, own := bytes.CutPrefix(row.Key, l.head); own {
		r := l.mask.Apply(procedure.Row{Key: key, Value: row.Value})
		row.Key, row.Value = slices.Concat(l.head, r.Key), r.Value
	}
	return row
}

// maskedSource is a source, after its head, with new lease IDs. It leaves the attachment rows
// alone, which a load derives.
type maskedSource struct {
	rows.Iterator
	leaseIDs
	leases rows.Iterator // set once the source has reached them
}

// Next implements rows.Iterator.
func (s *maskedSource) Next() (rows.Row, error) {
	if s.leases != nil {
		return s.leases.Next()
	}
	keys, end := model.ContentSpan()
	leases, _ := model.LeaseSpan()
	var all []rows.Row // the keyspace's leader holds every lease in memory too
	for {
		row, err := s.Iterator.Next()
		key, own := bytes.CutPrefix(row.Key, s.head)
		switch {
		case errors.Is(err, io.EOF) || own && bytes.Compare(key, end) >= 0:
			slices.SortFunc(all, rows.Compare)
			s.leases = rows.FromSlice(all)
			return s.leases.Next()
		case err != nil || !own || bytes.Compare(key, keys) < 0:
			return row, err
		case bytes.Compare(key, leases) < 0:
			return s.apply(row), nil
		}
		row.Value = bytes.Clone(row.Value)
		all = append(all, s.apply(row))
	}
}

// ChangeLeaseIDs gives the leases of a mirrored keyspace new IDs. It adds the new leases, moves
// each key atomically, and deletes the old leases last. Every key thus has a lease at all times, so
// an interrupted change can be repeated.
func ChangeLeaseIDs(ctx context.Context, c ops.Conn, head []byte) error {
	at, err := bulk.Now(ctx, c.Raw(), head, append(slices.Clip(head), 0))
	if err != nil {
		return err
	}
	l := &leaseChange{newLeaseIDs(head), c, at}
	if n, err := l.writeLeases(ctx, l.apply); err != nil || n == 0 {
		return err
	}
	if err := l.moveKeys(ctx); err != nil {
		return err
	}
	_, err = l.writeLeases(ctx, deletion)
	return err
}

// leaseChange is one call of ChangeLeaseIDs.
type leaseChange struct {
	leaseIDs
	conn ops.Conn
	at   hlc.Timestamp // before its first write
}

func deletion(row rows.Row) rows.Row { return rows.Row{Key: row.Key, Deleted: true} }

// each calls f for the rows of a relative span.
func (l *leaseChange) each(ctx context.Context, start, end []byte, f func(rows.Row) error) error {
	return rows.Each(bulk.Export(ctx, l.conn.Raw(), bulk.ExportOptions{
		Start: slices.Concat(l.head, start), End: slices.Concat(l.head, end),
		At: l.at, Timeout: l.conn.Timeout,
	}), f)
}

// writeLeases writes what change returns for each old lease, and counts them.
func (l *leaseChange) writeLeases(
	ctx context.Context, change func(rows.Row) rows.Row,
) (n int, err error) {
	mirror := NewMirror(ctx, l.conn)
	start, end := model.LeaseSpan()
	err = l.each(ctx, start, end, func(lease rows.Row) error {
		n++
		return mirror.Add(change(lease))
	})
	return n, cmp.Or(mirror.Finish(), err)
}

func (l *leaseChange) moveKeys(parent context.Context) error {
	var mu signal.Mutex // guards mirror
	mirror := NewMirror(parent, l.conn)
	group, ctx := errgroup.WithContext(parent)
	group.SetLimit(leasedKeysInFlight)
	start, end := model.AttachmentSpan()
	err := l.each(ctx, start, end, func(row rows.Row) error {
		attachment := rows.Row{Key: bytes.Clone(row.Key)}
		key := model.AttachedKeyRow(attachment.Key[len(l.head):])
		group.Go(func() error {
			return l.each(ctx, key, append(slices.Clip(key), 0), func(row rows.Row) error {
				mu.Lock()
				defer mu.Unlock()
				return mirror.Add(l.apply(row), l.apply(attachment), deletion(attachment))
			})
		})
		return ctx.Err()
	})
	return cmp.Or(group.Wait(), mirror.Finish(), err)
}
