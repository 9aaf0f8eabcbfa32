package recipes

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
)

// Applications lock records by name, so a free lock must leave no key. Its ticket key is deleted by
// a transaction that has read it, under three conditions:
//
//  1. No other waiter exists. Clients of every release rewrite the ticket key when they join, so
//     the deletion conflicts with a new waiter. They all take a missing key for an empty queue,
//     which is then true: mutual exclusion holds.
//  2. The transaction's snapshot, as a ticket, is above the last ticket. A later waiter commits
//     only if its snapshot includes the deletion, and takes at least that snapshot as its ticket:
//     tokens keep rising. This needs only versions that never go back, not accurate clocks.
//  3. The value ends with temporaryMark. Only the key's creator sets the mark, so a key that a
//     client of release 0.3.0 or earlier has stored is kept.
//
// The ticket key may instead be attached to the holder's session, whose end then deletes it. The
// conditions still hold by then: a new waiter's write detaches the key. A waiter that finds the
// queue empty can attach the key as it joins, if condition 2 holds for the earlier tickets. Its own
// ticket becomes a token only once the condition holds for that too; see confirmAttachment.
//
// An election keeps its ticket key, because its observers would not see a term that went back. A
// range deletion removes the ticket key of any queue for which conditions 1 and 2 hold.

const (
	temporaryMark = " temporary"
	// maxCleanupDelay limits the backoff while condition 2 is false. The key then remains until the
	// lock's next use.
	maxCleanupDelay = 8 * time.Millisecond
)

var errClockBehind = errors.New("the cluster's time has not passed the lock's last token: try again")

// disposable reports whether the ticket key may be deleted together with this waiter's key.
func (p *waiter) disposable(ctx context.Context, tx *client.Tx) (tickets, bool, error) {
	l := p.queue
	r, err := tx.Get(l.ticket)
	t, err := l.tickets(r.Value, err)
	if err != nil || r.Version == 0 || !t.temporary {
		return t, false, err
	}
	if !p.first || r.Version != p.taken {
		// As in take, the scan need not be part of the transaction.
		for kv, err := range l.c.Scan(ctx, l.from(t.floor), l.from(t.last+1), client.WithLimit(2)) {
			if err != nil || !bytes.Equal(kv.Key, p.key) {
				return t, false, err
			}
		}
	}
	if l.timeOf(tx.Snapshot()) <= t.last {
		return t, false, errClockBehind
	}
	return t, true, nil
}

// ifDisposable calls write in a transaction in which the ticket key is disposable, if it is.
func (p *waiter) ifDisposable(ctx context.Context, write func(*client.Tx, tickets) error) error {
	if !p.temporary {
		return nil
	}
	for delay := time.Millisecond; ; delay *= 2 {
		err := p.queue.txn(ctx, func(tx *client.Tx) error {
			t, ok, err := p.disposable(ctx, tx)
			if !ok {
				return err
			}
			return write(tx, t)
		})
		if !errors.Is(err, errClockBehind) || delay > maxCleanupDelay {
			return err
		}
		time.Sleep(delay) //lint:allow clock waits for the cluster's next millisecond
	}
}

// removeWithTickets releases an uncontended lock and deletes its ticket key in one transaction, and
// reports whether it did. Any other release reads nothing, so that new waiters cannot delay it.
func (p *waiter) removeWithTickets(ctx context.Context) (ok bool) {
	if !p.temporary || p.floor != p.ticket || p.taken == 0 {
		return false
	}
	if p.queue.timeOf(p.taken) <= p.ticket {
		//lint:allow clock waiting for condition 2 costs less than another transaction
		time.Sleep(time.Millisecond - time.Since(p.joined))
	}
	err := p.queue.txn(ctx, func(tx *client.Tx) error {
		r, err := tx.Get(p.queue.ticket)
		if t, err := p.queue.tickets(r.Value, err); err != nil || t.last != p.ticket {
			ok = false
			return err // a successor is probably waiting, and should not wait for a scan
		}
		if _, ok, err = p.disposable(ctx, tx); !ok {
			return err
		}
		tx.Delete(p.queue.ticket)
		return p.remove(tx)
	})
	p.noteRemoval(err)
	return ok && err == nil
}

// cleanUp runs after the waiter's key is gone, so the last of several that leave at once finds the
// queue empty. After a failure, the lock's next user cleans up.
func (p *waiter) cleanUp(ctx context.Context) {
	_ = p.ifDisposable(ctx, func(tx *client.Tx, _ tickets) error {
		tx.Delete(p.queue.ticket)
		return nil
	})
}

// confirmAttachment establishes condition 2 for a waiter that has attached the ticket key as it
// joined, or else detaches the key. A deletion has a later version than the commit or this read.
func (p *waiter) confirmAttachment(ctx context.Context) error {
	l := p.queue
	if l.timeOf(p.taken) > p.ticket {
		return nil
	}
	time.Sleep(time.Millisecond) //lint:allow clock waits for the cluster's next millisecond
	return l.txn(ctx, func(tx *client.Tx) error {
		r, err := tx.Get(l.ticket)
		switch {
		case err != nil && !errors.Is(err, client.ErrNotFound):
			return err
		case r.Version != p.taken:
			return p.verify(ctx)
		case l.timeOf(tx.Snapshot()) <= p.ticket:
			tx.Put(l.ticket, r.Value)
		}
		return nil
	})
}

// CleanUpWithSession makes later calls of Lock and TryLock that find the lock free include
// [Held.CleanUpWithSession], without a further transaction. Call it before the Mutex is first used.
func (m *Mutex) CleanUpWithSession() { m.queue.attaches = true }

// EndSession releases the lock and then ends its session. It takes fewer round trips than Unlock
// and [client.Session.End], or than End alone, because neither step needs a two-phase commit. Like
// Unlock, it reports that the lock was lost.
func (h *Held) EndSession(ctx context.Context) error {
	h.stopMonitor()
	held := h.endHold(nil) && h.session.Err() == nil
	var gone map[string]uint64
	var cleaned bool
	var missing error
	var releasing sync.WaitGroup
	releasing.Go(func() { gone, cleaned, missing = h.deleteKeys(ctx) })
	ended, err := friend.Of(h.session).EndAndReport(ctx, func() map[string]uint64 {
		releasing.Wait()
		return gone
	})
	releasing.Wait()
	isTicketKey := func(key []byte) bool { return bytes.Equal(key, h.queue.ticket) }
	if err == nil && !cleaned && !slices.ContainsFunc(ended.Deleted, isTicketKey) {
		h.cleanUp(ctx)
	}
	if !held {
		missing = nil // Unlock or the end of the session has deleted the key
	}
	return cmp.Or(h.knownLoss(), missing, err)
}

// deleteKeys deletes a holder's key, and the ticket key if it has been attached since the holder
// joined, as the end of the session would. It leaves the attachments, so that end still deletes the
// keys after a failure. It returns the versions that are gone, whether it has deleted the ticket
// key, and the loss that it has found.
//
// The deletions may take effect in either order. Such a ticket key has no other waiter, and every
// Check has read it, so its deletion alone releases the lock. One that was attached later may be
// missing from a Check, and is left to the end of the session.
func (p *waiter) deleteKeys(
	ctx context.Context,
) (gone map[string]uint64, cleaned bool, loss error) {
	internal := friend.Static[client.Client]()
	ops := []client.Op{internal.DeleteLockOp(p.key, client.IfVersion(p.taken))}
	if p.attachedOnJoin {
		ops = append(ops, internal.DeleteLockOp(p.queue.ticket, client.IfVersion(p.taken)))
	}
	results, gone := p.queue.c.Batch(ctx, ops), map[string]uint64{}
	if results[0].Err == nil {
		gone[string(p.key)] = uint64(p.taken)
		friend.Of(p.session).DeleteOnEnd(p.key, false)
	} else if conflict, ok := errors.AsType[*client.ConflictError](results[0].Err); ok {
		gone[string(p.key)], loss = uint64(p.taken), p.keyChanged(conflict.Version)
	}
	if !p.attachedOnJoin {
		return gone, false, loss
	}
	if err := results[1].Err; err == nil || errors.Is(err, client.ErrConflict) {
		gone[string(p.queue.ticket)] = uint64(p.taken)
	}
	return gone, results[1].Err == nil, loss
}

// CleanUpWithSession makes the lock leave no key even if the session ends without Unlock, as after
// a crash. Otherwise one key remains until the lock's next use. It costs a transaction and one more
// of the session's keys, and has no effect once another process waits for the lock.
func (h *Held) CleanUpWithSession(ctx context.Context) error {
	if h.attachedOnJoin {
		return nil
	}
	return h.ifDisposable(ctx, func(tx *client.Tx, t tickets) error {
		h.attached.Store(true)
		if err := h.Check(tx); err != nil {
			return err
		}
		return tx.PutDuring(h.session, h.queue.ticket, t.encode())
	})
}
