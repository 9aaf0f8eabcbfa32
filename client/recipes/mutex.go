package recipes

import (
	"context"
	"errors"

	"github.com/flotilla-kv/flotilla/client"
)

// Mutex is a distributed lock. Waiters acquire it in FIFO order. It is tied to its holder's
// session: if that process dies, or is disconnected for longer than the session's TTL, the next
// waiter gets the lock.
//
// A paused process may notice too late that it has lost the lock, and act as the holder in the
// meantime. Each holder therefore has a fencing token ([Held.Token]) that is higher than all
// earlier ones. Send it with every request made under the lock, and have the receiver reject any
// token lower than one it has seen. For writes to this cluster, call Held.Check in the transaction
// instead.
//
// A Mutex is safe for concurrent use. It is not reentrant: Lock calls from one process also wait
// for each other.
//
// Its keys begin with its name followed by "/line". Scans, watches and range deletions skip them,
// and other writes to them fail with [client.ErrInvalid], so a lock may share its name with the
// data that it guards. The last Unlock deletes them all, unless a client of release 0.3.0 or
// earlier has used the lock.
type Mutex struct{ queue *waitQueue }

// NewMutex returns the lock with the given name, which is created on first use. The name may be a
// prefix of another. If it is an Election's, Lock fails with [client.ErrInvalid].
func NewMutex(c *client.Client, name []byte) *Mutex {
	queue := newWaitQueue(c, name, tokensPerMilli)
	queue.temporary = true
	return &Mutex{queue}
}

// Prefetch reads whether the lock is free. If it is, the next Lock or TryLock needs no read. Run it
// just before that call, concurrently with [client.Client.NewSession]. It is only a hint: if it
// fails, is still running or is outdated, that call reads the lock itself.
func (m *Mutex) Prefetch(ctx context.Context) {
	l := m.queue
	_ = l.c.Txn(ctx, func(tx *client.Tx) error { // a view would first collect the clocks
		if _, err := tx.Get(l.ticket); errors.Is(err, client.ErrNotFound) {
			l.absent.Store(uint64(tx.Snapshot()))
		}
		return nil
	})
}

// Held represents a lock that this process holds.
type Held struct{ *waiter }

// Lock blocks until it acquires the lock. If ctx ends first, the caller leaves the queue without
// the lock. If the session ends first, or someone removes the waiter, the error is
// [client.ErrSessionEnded].
func (m *Mutex) Lock(ctx context.Context, s *client.Session) (*Held, error) {
	return m.lock(ctx, s, false)
}

// TryLock acquires the lock if it is free and has no waiters. Otherwise the error is
// [client.ErrConflict].
func (m *Mutex) TryLock(ctx context.Context, s *client.Session) (*Held, error) {
	return m.lock(ctx, s, true)
}

func (m *Mutex) lock(ctx context.Context, s *client.Session, tryOnly bool) (*Held, error) {
	p, err := m.queue.join(ctx, s, nil, tryOnly)
	if err != nil {
		return nil, err
	}
	return &Held{p}, nil
}

// Token returns the fencing token, which is higher than that of every earlier holder, even if the
// cluster has been restored from a backup since. Tokens are not consecutive: each is at least the
// cluster's time in microseconds.
func (h *Held) Token() int64 { return h.ticket }

// Unlock releases the lock. If the lock was lost before, the work under it may have overlapped with
// another holder's, and the error is [client.ErrSessionEnded]. It may be called more than once, and
// after [client.Session.End]. ctx only limits the wait: the release continues in the background,
// and if the process exits first, the lock expires with the session.
func (h *Held) Unlock(ctx context.Context) error { return h.leave(ctx) }
