package browse

import (
	"context"
	"errors"
	"iter"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// staleness is the age of a follower read: the highest that the client allows.
	staleness = 30 * time.Second
	// millisecond is the difference between the versions of consecutive milliseconds.
	millisecond = 1 << hlc.LogicalBits
	// A search for a deletion looks back searchGrowth times further in each round.
	searchGrowth = 16
)

// native is the store of native keys.
type native struct {
	c            *client.Client
	admin, stale bool
	view         ops.View // of scans; nil before the first
}

func nativeEntry(key, value []byte, v client.Version, expires time.Time) Entry {
	return Entry{
		Key: key, Value: value, Size: len(value), Version: uint64(v), Time: v.Time(),
		Expires: expires,
	}
}

func eventEntry(e client.Event) Entry {
	entry := nativeEntry(e.Key, e.Value, e.Version, e.Expires)
	entry.Absent = e.Deleted
	return entry
}

// now returns a snapshot that is current for one key.
func (n *native) now(ctx context.Context, key []byte) (uint64, error) {
	var at client.Version
	end := append(key[:len(key):len(key)], 0)
	for _, err := range n.c.Scan(ctx, key, end, client.KeysOnly(), client.ReportSnapshot(&at)) {
		if err != nil {
			return 0, err
		}
	}
	return uint64(at), nil
}

func (n *native) scan(ctx context.Context, start, end []byte, limit int) ([]Entry, error) {
	items, err := n.items(ctx, span{start, end}, client.WithLimit(limit))
	entries := make([]Entry, len(items))
	for i := range items {
		entries[i] = items[i].Entry
	}
	return entries, err
}

// items reads from a view's snapshot, which all scans of a listing share. A scan that chose its own
// would need every range of its span, and might hold their writers.
func (n *native) items(ctx context.Context, sp span, opts ...client.ScanOption) (
	all []Item, err error,
) {
	opts = append(opts, client.KeysOnly(), ops.WithLockKeys())
	if n.stale {
		return itemsOf(n.c.Scan(ctx, sp.start, sp.end, append(opts, client.Stale(staleness))...))
	}
	if n.view == nil {
		if n.view, err = ops.NewView(ctx, n.c); err != nil {
			return nil, err
		}
	}
	err = n.view(ctx, func(r client.Reader) (err error) {
		all, err = itemsOf(r.Scan(sp.start, sp.end, opts...))
		return err
	})
	return all, err
}

func itemsOf(rows iter.Seq2[client.KeyValue, error]) (all []Item, _ error) {
	for row, err := range rows {
		if err != nil {
			return nil, err
		}
		e := Entry{Key: row.Key}
		if !row.IsPrefix {
			e = nativeEntry(row.Key, nil, row.Version, row.Expires)
			e.Attached = row.Attached
		}
		all = append(all, Item{e, row.IsPrefix})
	}
	return all, nil
}

func (n *native) get(ctx context.Context, key []byte) (Entry, error) {
	if n.stale {
		return n.read(ctx, key, client.Stale(staleness))
	}
	return n.read(ctx, key)
}

func (n *native) getAt(ctx context.Context, key []byte, at uint64) (Entry, error) {
	return n.read(ctx, key, client.AtVersion(client.Version(at)))
}

func (n *native) read(ctx context.Context, key []byte, opts ...client.GetOption) (Entry, error) {
	r, err := n.c.Get(ctx, key, opts...)
	if errors.Is(err, client.ErrNotFound) {
		return Entry{Key: key, Absent: true}, nil
	}
	return nativeEntry(key, r.Value, r.Version, r.Expires), err
}

// lastChange replays ever longer intervals that end at at, because only a watch reveals deletions
// and it reads forward. Starting at the GC threshold could replay millions of versions.
func (n *native) lastChange(ctx context.Context, key []byte, at uint64) (Entry, error) {
	for upto, age := at, uint64(1000*millisecond); ; age *= searchGrowth {
		after := at - min(age, at-1)
		oldest, err := n.oldestReadable(ctx, key, after, upto)
		if err != nil {
			return Entry{}, err
		}
		e, err := n.replay(ctx, key, oldest, at)
		if err != nil || e.Version != 0 || oldest != after || after == 1 {
			return e, err
		}
		upto = after
	}
}

// oldestReadable returns low if it is above the GC threshold, and otherwise the first version that
// is, to within a millisecond. high must be above the threshold.
func (n *native) oldestReadable(ctx context.Context, key []byte, low, high uint64) (uint64, error) {
	for probe := low; ; probe = low + (high-low)/2 {
		switch _, err := n.getAt(ctx, key, probe); {
		case errors.Is(err, client.ErrTooOld):
			low = probe
		case err != nil:
			return 0, err
		default:
			high = probe
		}
		if high-low <= millisecond {
			return high, nil
		}
	}
}

// replay returns the key's last change in (after, upto]. An idle watch takes seconds to report its
// progress, so replay stops as soon as the leader confirms that no further change exists.
func (n *native) replay(ctx context.Context, key []byte, after, upto uint64) (last Entry, _ error) {
	if n.unchangedSince(ctx, key, after) {
		return last, nil
	}
	for batch, err := range n.c.WatchKey(ctx, key, client.AfterVersion(client.Version(after))) {
		if err != nil {
			return Entry{}, err
		}
		for _, e := range batch.Events {
			if uint64(e.Version) <= upto {
				last = eventEntry(e)
			}
		}
		reached := uint64(batch.Version)
		if reached >= upto || len(batch.Events) > 0 && n.unchangedSince(ctx, key, reached) {
			break
		}
	}
	return last, nil
}

// unchangedSince reports whether the key is known to have no version above v.
func (n *native) unchangedSince(ctx context.Context, key []byte, v uint64) bool {
	_, err := ops.Conn{Client: n.c}.Do(ctx, "refresh", &kv.Request{
		Verb: kv.VerbRefresh, Key: kv.UserKey(nil, key), ExpectedVersion: hlc.Timestamp(v),
	})
	return err == nil
}

func (n *native) write(ctx context.Context, w Write) (uint64, error) {
	opts := []client.CompareOption{client.IfVersion(client.Version(w.Expect))}
	switch {
	case w.Expect == 0:
		opts[0] = client.IfAbsent()
	case w.Delete:
		opts = append(opts, client.ThenDelete())
	case !w.Detach:
		current, err := n.get(ctx, w.Key)
		if err != nil {
			return 0, err
		}
		if current.Version != w.Expect {
			return 0, errConflict
		}
		session, known, err := n.sessionOf(ctx, current)
		if err == nil && !known {
			err = n.refuseAttached(ctx, w.Key)
		}
		if err != nil {
			return 0, err
		}
		switch {
		case session != nil && w.TTL != 0:
			return 0, ops.Errorf(client.ErrInvalid, "the key ends with its session, so it cannot have a TTL: leave the TTL empty")
		case session != nil:
			return n.writeAttached(ctx, w, session.ID)
		case w.TTL == 0:
			opts = append(opts, client.CopyExpiry(current.Expires))
		}
	}
	if w.TTL != 0 {
		opts = append(opts, client.TTL(w.TTL))
	}
	v, err := n.c.CompareAndSwap(ctx, w.Key, nil, w.Value, opts...)
	if errors.Is(err, client.ErrConflict) {
		return 0, errConflict
	}
	return uint64(v), err
}

// refuseAttached fails for a key of a session, which a plain write would make permanent.
func (n *native) refuseAttached(ctx context.Context, key []byte) error {
	attached, err := n.attached(ctx, key)
	if attached {
		return ops.Errorf(client.ErrInvalid, "the key belongs to a session that only an administrator can find, and would outlive it: let an administrator edit it, or make it permanent with flotilla kv put")
	}
	return err
}

// Attached reports whether a key is marked as a session's. Unlike SessionOf, it works for any user.
func (s *Store) Attached(ctx context.Context, key []byte) (bool, error) {
	if n, ok := s.live.(*native); ok {
		return n.attached(ctx, key)
	}
	return false, nil
}

func (n *native) attached(ctx context.Context, key []byte) (bool, error) {
	end := append(key[:len(key):len(key)], 0)
	for row, err := range n.c.Scan(ctx, key, end, client.KeysOnly()) {
		return row.Attached, err
	}
	return false, nil
}

func (n *native) writeAttached(ctx context.Context, w Write, id client.SessionID) (uint64, error) {
	var last *client.Tx
	err := n.c.Txn(ctx, func(tx *client.Tx) error {
		last = tx
		current, err := tx.Get(w.Key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		if uint64(current.Version) != w.Expect {
			return errConflict
		}
		return friend.Static[client.Client]().PutAttached(tx, id, w.Key, w.Value, current.Version)
	})
	if err != nil {
		return 0, err
	}
	return uint64(last.Version()), nil
}

func (n *native) watch(ctx context.Context, start, end []byte, changed func([]Entry)) error {
	for batch, err := range n.c.Watch(ctx, start, end, client.Unordered()) {
		if err != nil {
			return err
		}
		entries := make([]Entry, len(batch.Events))
		for i, e := range batch.Events {
			entries[i] = eventEntry(e)
		}
		changed(entries)
	}
	return ctx.Err()
}
