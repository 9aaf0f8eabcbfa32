package browse

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
)

const (
	keyBatch = 2000 // for Keys

	maxHistory = 20 // versions per page
	// MaxHistoryValue is the length to which values in a history are truncated.
	MaxHistoryValue = 128 << 10

	// Follow reports at most maxChanges per followEvery, with values of at most maxChangeValue.
	maxChanges     = 50
	maxChangeValue = 256
	followEvery    = 250 * time.Millisecond
)

// span is [start, end). An empty end is unbounded.
type span struct{ start, end []byte }

func (s span) holds(key []byte) bool { return len(s.end) == 0 || bytes.Compare(key, s.end) < 0 }

// spans returns the parts of a prefix that the caller may read. If there are none it returns the
// whole prefix, so that a node explains the denial.
func (s *Store) spans(prefix []byte) (spans []span) {
	whole := []span{{prefix, client.PrefixEnd(prefix)}}
	for _, p := range s.prefixes {
		if bytes.HasPrefix(prefix, p) {
			return whole
		}
		if bytes.HasPrefix(p, prefix) {
			spans = append(spans, span{p, client.PrefixEnd(p)})
		}
	}
	if spans == nil {
		return whole
	}
	return spans
}

// successor returns the lowest valid key above key, or nothing if there is none.
func successor(key []byte) []byte {
	if len(key) >= client.MaxKeyBytes {
		return client.PrefixEnd(key)
	}
	return append(bytes.Clone(key), 0)
}

// Keys visits about limit of the readable keys with a prefix, in order and without their values. It
// reports whether those were all.
func (s *Store) Keys(ctx context.Context, prefix []byte, limit int, visit func(Entry)) (
	complete bool, err error,
) {
	for _, sp := range s.spans(prefix) {
		for from := sp.start; sp.holds(from); {
			entries, err := s.reader.scan(ctx, from, sp.end, keyBatch)
			if err != nil || limit <= 0 && len(entries) > 0 {
				return false, err
			}
			if len(entries) == 0 {
				break
			}
			for _, e := range entries {
				visit(e)
			}
			limit -= len(entries)
			if from = successor(entries[len(entries)-1].Key); len(from) == 0 {
				break
			}
		}
	}
	return true, nil
}

// Get returns a key's newest version.
func (s *Store) Get(ctx context.Context, key []byte) (Entry, error) {
	if len(key) == 0 {
		return Entry{}, errEmptyKey
	}
	return s.reader.get(ctx, key)
}

func (s *Store) checkLive(key []byte) error {
	switch {
	case s.live == nil:
		return errStale
	case len(key) == 0:
		return errEmptyKey
	}
	return nil
}

// History returns a page of a key's kept versions and deletions, newest first. If before is not 0,
// the page starts below that version. more reports whether older ones follow.
func (s *Store) History(ctx context.Context, key []byte, before uint64) (
	versions []Entry, more bool, err error,
) {
	if err := s.checkLive(key); err != nil {
		return nil, false, err
	}
	at := before - 1
	if before == 0 {
		if at, err = s.live.now(ctx, key); err != nil {
			return nil, false, err
		}
	}
	for at > 0 {
		e, err := s.live.getAt(ctx, key, at)
		if e.ReadAt = at; err == nil && e.Absent {
			e, err = s.live.lastChange(ctx, key, at)
			e.ReadAt = e.Version
		}
		switch {
		case errors.Is(err, client.ErrTooOld), err == nil && e.Version == 0:
			return versions, false, nil
		case err != nil:
			return nil, false, err
		case len(versions) == maxHistory:
			return versions, true, nil
		}
		versions, at = append(versions, e.Truncate(MaxHistoryValue)), e.Version-1
	}
	return versions, false, nil
}

// Write is a compare-and-swap.
type Write struct {
	Key, Value []byte
	Expect     uint64 // the key's current version, or 0 if the key must not exist
	Delete     bool
	RestoreAt  uint64 // if not 0, write the value that the key had then, instead of Value
	// Detach drops the key's session, lease or expiry, which it keeps otherwise. A session can be
	// kept only if SessionOf finds it.
	Detach bool
	// TTL, if not 0, replaces the expiry of a native key. A key of a session also needs Detach.
	TTL time.Duration
}

// Write applies w and returns the new version. If the comparison fails, the error is
// client.ErrConflict, and possibly also ErrUnchanged.
func (s *Store) Write(ctx context.Context, w Write) (uint64, error) {
	if err := s.checkLive(w.Key); err != nil {
		return 0, err
	}
	if w.Delete && (w.Expect == 0 || w.RestoreAt != 0) {
		return 0, ops.Errorf(client.ErrInvalid, "a deletion needs the key's current version, and no value")
	}
	if w.RestoreAt != 0 {
		old, err := s.live.getAt(ctx, w.Key, w.RestoreAt)
		if err != nil {
			return 0, err
		}
		if old.Absent {
			return 0, ops.Errorf(client.ErrInvalid, "the key had no value at that version: choose another")
		}
		w.Value = old.Value
	}
	if _, ok := s.live.(*native); w.TTL != 0 && (!ok || w.Delete) {
		return 0, ops.Errorf(client.ErrInvalid, "only the value of a native key can have a TTL: in a keyspace, use a lease")
	}
	version, err := s.live.write(ctx, w)
	if e, ok := errors.AsType[*client.Error](err); ok {
		// The user chose to write or delete, and knows nothing of the requests that do so.
		named := *e
		if named.Verb = "write"; w.Delete {
			named.Verb = "delete"
		}
		return 0, &named
	}
	if !errors.Is(err, errConflict) {
		return version, err
	}
	switch same, err := s.matches(ctx, w); {
	case err != nil:
		return 0, err
	case same:
		return 0, ErrUnchanged
	}
	return 0, errConflict
}

// matches reports whether the key has the value and the lifetime that w would give it.
func (s *Store) matches(ctx context.Context, w Write) (bool, error) {
	e, err := s.reader.get(ctx, w.Key)
	switch {
	case err != nil:
		return false, err
	case w.Delete || e.Absent:
		return w.Delete && e.Absent, nil
	case !bytes.Equal(e.Value, w.Value):
		return false, nil
	case w.TTL != 0: // nodes round a TTL up to milliseconds, and count it from the version's time
		return (e.Expires.Sub(e.Time) - w.TTL).Abs() < time.Millisecond, nil
	case w.Expect != 0 && !w.Detach: // w keeps whatever lifetime the key has
		return true, nil
	}
	attached, err := s.Attached(ctx, w.Key)
	return e.Expires.IsZero() && e.Lease == 0 && !attached, err
}

// Follow reports changes to the readable keys with a prefix, until ctx ends or send fails. The
// first call of send confirms that later changes will be seen. If changes arrive faster than anyone
// could read them, send gets the newest, and total counts all.
func (s *Store) Follow(
	ctx context.Context, prefix []byte, send func(changes []Entry, total int) error,
) error {
	if s.live == nil {
		return errStale
	}
	spans := s.spans(prefix)
	var mu sync.Mutex
	var pending []Entry
	total, starting := 0, len(spans)
	g, ctx := errgroup.WithContext(ctx)
	for _, sp := range spans {
		started := sync.OnceFunc(func() { starting-- })
		g.Go(func() error {
			return s.live.watch(ctx, sp.start, sp.end, func(changes []Entry) {
				mu.Lock()
				defer mu.Unlock()
				started()
				total += len(changes)
				for _, e := range changes[max(0, len(changes)-maxChanges):] {
					pending = append(pending, e.Truncate(maxChangeValue))
				}
				pending = pending[max(0, len(pending)-maxChanges):]
			})
		})
	}
	g.Go(func() error {
		for confirmed := false; ctxtime.Sleep(ctx, followEvery) == nil; {
			mu.Lock()
			changes, n := pending, total
			due := starting == 0 && (n > 0 || !confirmed)
			if due {
				pending, total, confirmed = nil, 0, true
			}
			mu.Unlock()
			if !due {
				continue
			}
			if err := send(changes, n); err != nil {
				return err
			}
		}
		return ctx.Err()
	})
	return g.Wait()
}
