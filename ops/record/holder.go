package record

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// StopTimeout limits the last write of a process that fails or is interrupted.
const StopTimeout = 2 * time.Second

// Holder writes one marker for one owner, with retries. Its calls fail with client.ErrConflict once
// another process has taken or removed the marker. Only Put and Renew may run concurrently.
type Holder struct {
	// Shared makes every write take the marker over, for work whose runs can overlap safely.
	Shared bool

	conn   ops.Conn
	busy   *semaphore.Weighted // held by Put and Renew
	header Header
	stored *Restore // by the last Put that succeeded
}

// NewHolder returns a Holder that claims a marker for h.Owner, if its revision is still h.Revision.
func NewHolder(c ops.Conn, h Header) *Holder {
	return &Holder{conn: c, header: h, busy: semaphore.NewWeighted(1)}
}

// Put claims or changes the marker. m has the Holder's name, and its owner or none.
func (h *Holder) Put(ctx context.Context, m Restore) error {
	if err := h.busy.Acquire(ctx, 1); err != nil {
		return err
	}
	defer h.busy.Release(1)
	return h.put(ctx, m)
}

// Renew repeats the last Put, if any. It ignores a failure that the next renewal may cure.
func (h *Holder) Renew(ctx context.Context) error {
	if !h.busy.TryAcquire(1) {
		return nil // a Put is renewing it
	}
	defer h.busy.Release(1)
	if h.stored != nil {
		if err := h.put(ctx, *h.stored); ops.Final(err, client.ErrConflict) {
			return err
		}
	}
	return nil
}

// Stop makes a last change to a claimed marker, even if ctx has ended. If that fails, other
// processes only take longer to see that this one is gone. The marker of a restore must keep its
// owner: see Restore.EndedIncomplete.
func (h *Holder) Stop(ctx context.Context, edit func(*Restore)) {
	timeout := ops.Extend(h.conn.Client, StopTimeout)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()
	if h.stored != nil {
		edit(h.stored)
		_ = h.put(ctx, *h.stored)
	}
}

// Remove deletes the marker. While the Holder's revision is 0, it deletes that of any owner.
func (h *Holder) Remove(ctx context.Context) error {
	return h.swap(ctx, func(ctx context.Context, s *Store) error {
		return s.RemoveRestore(ctx, h.header.Name, h.header.Revision)
	})
}

func (h *Holder) put(ctx context.Context, m Restore) error {
	// All attempts have one new revision, by which the cluster recognizes a repeated one.
	change := &adminpb.BackupRecordsRequest_PutRestore{PutRestore: m.encode()}
	return h.swap(ctx, func(ctx context.Context, s *Store) error {
		stored, err := s.restore(ctx, "write the restore marker", h.header.Name,
			&adminpb.BackupRecordsRequest{Change: change, Expect: h.header.Revision})
		if err == nil {
			h.stored, h.header.Revision = &m, stored.Revision
		}
		return err
	})
}

// swap retries a compare-and-swap. No two processes use the same owner, so a conflicting marker
// with this one is from an earlier call whose reply was lost, and may be overwritten.
func (h *Holder) swap(ctx context.Context, try func(context.Context, *Store) error) error {
	s := New(h.conn.Client)
	_, err := ops.Retry(ctx, h.conn, func(ctx context.Context) (found Restore, err error) {
		if err = try(ctx, s); !errors.Is(err, client.ErrConflict) {
			return found, err
		}
		if found, err = s.Restore(ctx, h.header.Name); err != nil {
			return found, err
		}
		if found.Owner != h.header.Owner && !h.Shared {
			return found, found.StillRunning()
		}
		h.header.Revision = found.Revision
		return found, try(ctx, s)
	})
	if errors.Is(err, client.ErrNotFound) {
		return ops.Errorf(client.ErrConflict, "another command has finished, abandoned or superseded this one: see flotilla health")
	}
	return err
}

// StillRunning returns the error for a process that finds the marker held by another.
func (r *Restore) StillRunning() error {
	if r.Owner == "" {
		return ops.Errorf(client.ErrConflict, "another run of %s has just ended: run the command again", r.Subject())
	}
	return ops.Errorf(client.ErrConflict, "%s is still running (%s): wait for it to end, or stop it", r.Subject(), r.Owner)
}

// RenewDuring calls renew at an interval while work runs. If renew fails, it cancels the work and
// returns that error.
func RenewDuring(
	ctx context.Context, interval time.Duration, renew, work func(context.Context) error,
) error {
	group, ctx := errgroup.WithContext(ctx)
	working, done := context.WithCancel(ctx)
	group.Go(func() error {
		defer done()
		return work(ctx)
	})
	group.Go(func() error {
		for ctxtime.Sleep(working, interval) == nil {
			if err := renew(working); err != nil && working.Err() == nil {
				return err
			}
		}
		return nil
	})
	return group.Wait()
}
