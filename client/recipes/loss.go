package recipes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// An administrator may break a lock. Its keys are also ordinary keys to clients of the previous
// release, and until the cluster stores marks, so an application may delete or overwrite them. A
// waiter is queued only while its key has the version that it wrote, and the ticket key covers its
// ticket: a newcomer looks for no other waiters. Every waiter reads both keys periodically.
//
// A key with another version is detached from the session, so its waiter must delete it. It cannot
// attach it again instead: the key may have been absent meanwhile, and the lock have passed on.
// Restores, recoveries and clock corrections do not rewrite a live session's keys. A standby does,
// but it is another cluster, to which a Go client never moves.
//
// A newcomer that finds the queue empty may thus have displaced a holder. Two rules keep that
// holder from passing Check:
//
//  1. The newcomer's ticket, and so the floor, is above the holder's; see waitQueue.nextTicket.
//  2. The newcomer deletes the fence key, which never exists. Its tombstone conflicts with the
//     holder's transactions in progress. Adding the ticket key to their read sets would do that
//     too, but they would then conflict with every new waiter.

// The limits of the pause between two reads of a waiter's keys.
const (
	minVerifyInterval = client.MinSessionTTL / 10
	maxVerifyInterval = 4 * time.Second
)

// fence returns the fence key. No waiter has ticket 0.
func (l *waitQueue) fence() []byte { return l.from(0) }

// nextTicket returns a ticket above all that were issued, even if the ticket key has lost them.
func (l *waitQueue) nextTicket(ctx context.Context, t tickets, at client.Version) (int64, error) {
	// The logical counter orders a lock's tickets within a millisecond.
	logical := min(int64(at%(1<<hlc.LogicalBits)), l.perMilli-1)
	next := max(t.last+1, at.Time().UnixMilli()*l.perMilli+logical)
	if t.last > 0 || l.perMilli != termsPerMilli {
		return next, nil
	}
	// Terms have no room for it, but an election lacks its ticket key rarely enough to scan.
	newest := l.c.Scan(ctx, l.from(next), l.end(), client.Reverse(), client.WithLimit(1))
	for kv, err := range newest {
		if err != nil {
			return 0, err
		}
		highest, err := l.ticketOf(kv.Key)
		return highest + 1, err
	}
	return next, nil
}

// coveredBy reports whether a value of the ticket key lets newcomers see the waiter. A floor never
// falls, unless the key was reset.
func (p *waiter) coveredBy(value []byte) bool {
	t, err := p.queue.tickets(value, nil)
	return err == nil && p.floor <= t.floor && t.floor <= p.ticket && p.ticket <= t.last
}

// verify returns [client.ErrSessionEnded] if the waiter is not queued, or the error of a read.
func (p *waiter) verify(ctx context.Context) error {
	r := p.queue.c.Batch(ctx, []client.Op{client.GetOp(p.key), client.GetOp(p.queue.ticket)})
	for _, each := range r {
		if each.Err != nil && !errors.Is(each.Err, client.ErrNotFound) {
			return each.Err
		}
	}
	return p.checkQueued(r[0].Version, r[1].Value)
}

const keyDeleted = "its key was deleted, directly or with its session"

// checkQueued returns the loss that the version of the waiter's key and the value of the ticket
// key show, if any.
func (p *waiter) checkQueued(own client.Version, tickets []byte) error {
	switch {
	case own != p.taken:
		return p.keyChanged(own)
	case tickets == nil:
		return p.lost(fmt.Sprintf("%q was deleted", p.queue.ticket))
	case !p.coveredBy(tickets):
		return p.lost(fmt.Sprintf("%q was overwritten", p.queue.ticket))
	}
	return nil
}

// keyChanged returns the loss of a waiter whose key has another version.
func (p *waiter) keyChanged(own client.Version) error {
	if own == 0 {
		return p.lost(keyDeleted)
	}
	return p.lost("its key was overwritten")
}

// deleteKey deletes the waiter's key, and notes a loss that the monitor has not seen yet. The first
// attempt makes that a conflict, so that a release needs no read.
func (p *waiter) deleteKey(tx *client.Tx) error {
	switch p.removals++; {
	case p.taken == 0 || p.unsure:
	case p.removals == 1:
		friend.Static[client.Client]().DeleteIfVersion(tx, p.key, p.taken)
		return nil
	default:
		r, err := tx.Get(p.key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		// With an older snapshot the commit fails, and the next attempt decides.
		if p.missing = nil; r.Version != p.taken && tx.Snapshot() >= p.taken {
			p.missing = p.keyChanged(r.Version)
		}
	}
	tx.Delete(p.key)
	return nil
}

// noteRemoval records the result of a transaction that has called deleteKey.
func (p *waiter) noteRemoval(err error) {
	p.unsure = p.unsure || errors.Is(err, client.ErrUnknownOutcome)
}

// knownLoss returns why the holder had lost the lock when it left, as far as it knew.
func (p *waiter) knownLoss() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return cmp.Or(p.loss, p.lapsed)
}

// monitor calls lose if the waiter is no longer queued. It ends with the session, or with stop.
// Between its reads it has only a timer, so a short hold costs no request and no goroutine.
func (p *waiter) monitor(lose func(error)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var mu sync.Mutex
	var timer *time.Timer
	mu.Lock()
	defer mu.Unlock()
	timer = time.AfterFunc(p.verifyInterval(), func() { //lint:allow clock paces the reads
		defer context.AfterFunc(sessionContext{context.Background(), p.session}, cancel)()
		if p.session.Err() != nil {
			return
		}
		err := p.verify(ctx)
		if errors.Is(err, client.ErrSessionEnded) {
			// If the key was deleted with the session, Session.Err must say so by the time of Done.
			probing, cancel := context.WithTimeout(ctx, p.verifyInterval()/4)
			defer cancel()
			friend.Of(p.session).Probe(probing)
		}
		mu.Lock()
		defer mu.Unlock()
		switch {
		case ctx.Err() != nil || p.session.Err() != nil:
		case errors.Is(err, client.ErrSessionEnded):
			lose(err)
		default: // the session decides how long an outage may last
			timer.Reset(p.verifyInterval())
		}
	})
	return func() {
		cancel()
		mu.Lock()
		defer mu.Unlock()
		timer.Stop()
	}
}

// verifyInterval is shorter than the interval of the keep-alives, which is 28% of the TTL or 5 s.
func (p *waiter) verifyInterval() time.Duration {
	left := time.Until(p.session.Deadline()) //lint:allow clock a deadline on this process's clock
	return min(max(left/4, minVerifyInterval), maxVerifyInterval)
}

func (p *waiter) notHeld(detail string) error {
	return &client.Error{
		Verb: plumbing.HoldVerb, Key: p.key, Kind: client.ErrSessionEnded, Detail: detail,
	}
}

func (p *waiter) lost(reason string) error {
	return p.notHeld(reason + ", so another process may have held the lock: acquire it again")
}

// Done returns a channel that is closed when the lock or leadership may have been lost: the session
// has ended or may have, or someone has broken the lock. The latter takes up to one of the
// session's keep-alive intervals, and does not end the session. Another process may then hold the
// lock or be the leader. Unlock and Resign do not close the channel.
func (p *waiter) Done() <-chan struct{} { return p.done }

// Err returns nil until Done is closed, and then a [client.ErrSessionEnded] with the reason.
func (p *waiter) Err() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.loss != nil {
		return p.loss
	}
	return p.session.Err()
}

// Check makes tx commit only if this process still holds the lock or leadership at the moment of
// the commit. Otherwise it returns [client.ErrSessionEnded]. Writes in such a transaction need no
// fencing token.
func (p *waiter) Check(tx *client.Tx) error {
	getTickets := tx.NoConflict().Get
	if p.attached.Load() {
		// An oversized session ends in several transactions, so the lock may pass to a client of
		// any release while the waiter's key still exists.
		getTickets = tx.Get
	}
	var tickets client.Result
	var ticketsErr error
	var reading sync.WaitGroup
	reading.Go(func() { tickets, ticketsErr = getTickets(p.queue.ticket) })
	if tx.Snapshot() == 0 {
		reading.Wait() // a snapshot that GetAll chooses could miss a deletion of the ticket key
	}
	rows, err := tx.GetAll(p.key, p.queue.fence())
	reading.Wait()
	switch {
	case err != nil:
		return err
	case ticketsErr != nil && !errors.Is(ticketsErr, client.ErrNotFound):
		return ticketsErr
	case rows[0].Version == 0 && tx.Snapshot() < p.taken:
		return p.notHeld("the transaction is older than the lock: take the lock first")
	}
	if err := p.checkQueued(rows[0].Version, tickets.Value); err != nil {
		return cmp.Or(p.Err(), p.released(), err)
	}
	return nil
}

// released returns an error if the waiter is no longer a holder.
func (p *waiter) released() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closeDone != nil {
		return nil
	}
	return cmp.Or(p.loss, p.notHeld("it was released: acquire it again"))
}
