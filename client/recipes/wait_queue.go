package recipes

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// waitQueue is a ticket lock, on which Mutex and Election are built. Its keys are:
//
//	NAME/line                                      the last ticket, and a floor for all waiters
//	NAME/line/0000000000000000042/SESSION-ATTEMPT  a waiter, with its ticket
//
// A new waiter takes the next ticket in the transaction that writes its key, so tickets are unique.
// A waiter's key is deleted when it leaves or its session ends. The waiter with the lowest ticket
// holds the lock. Every other waiter watches only its predecessor, so each deletion wakes only one
// waiter.
//
// Waiters are only ever appended. A waiter that finds no predecessor therefore holds the lock until
// its own key is deleted, and successive holders have increasing tickets.
//
// A restore or a recovery can set the ticket key back, so a ticket is also at least the cluster's
// time at the transaction's snapshot. A transaction commits only if its snapshot is newer than the
// restore, and the cluster's time never goes back. The new ticket is therefore above all earlier
// ones, unless those were issued faster than the clock ticks.
//
// The ticket key of a free lock is deleted; see cleanup.go. Its keys are marked, so that
// nothing that an application does to its data touches them; see proto/kv/marks.go and loss.go.
type waitQueue struct {
	c         *client.Client
	ticket    []byte
	prefix    []byte
	perMilli  int64 // tickets per millisecond of the cluster's time
	temporary bool  // a ticket key that this queue creates may be deleted
	attaches  bool  // a waiter that finds the queue empty attaches the ticket key; see cleanup.go

	// empty is a version of the ticket key at which the queue is known to be empty.
	empty atomic.Uint64
	// absent is a snapshot without the ticket key, for the next attempt to join, or 0.
	absent  atomic.Uint64
	leaving sync.WaitGroup // removals in progress; each stops when its session ends, if not sooner
}

const (
	ticketDigits = 19
	attemptChars = 8 // base32 characters

	// A lock's tickets count microseconds, which no lock outruns. They stay below 2^53, so JSON
	// parsers do not round them.
	tokensPerMilli = 1000
	// An election's tickets count milliseconds, because its observers read only up to
	// waitQueue.end.
	termsPerMilli = 1
	endOfTerms    = kv.EndOfTerms
	// The last ticket thus tells the kind of a queue. The first releases counted both from 1.
	firstTerm = 1e11

	// refusedRetryDelay is the pause before a waiter tries again to leave a queue whose prefix is
	// full, read-only or being restored.
	refusedRetryDelay = 500 * time.Millisecond
)

func newWaitQueue(c *client.Client, name []byte, perMilli int64) *waitQueue {
	ticket := append(bytes.Clone(name), kv.TicketKeySuffix...)
	prefix := append(bytes.Clone(ticket), '/')
	return &waitQueue{c: c, ticket: ticket, prefix: prefix, perMilli: perMilli}
}

// from returns the lowest possible key for a waiter with this ticket.
func (l *waitQueue) from(ticket int64) []byte {
	return fmt.Appendf(bytes.Clone(l.prefix), "%0*d", ticketDigits, ticket)
}

// end returns the end key of an election's waiters. It excludes tickets whose first six digits are
// not all zero: those will not be reached before the year 2286, and such keys may belong to a queue
// with a longer name.
func (l *waitQueue) end() []byte { return l.from(endOfTerms) }

// timeOf returns the lowest ticket that a transaction with this snapshot can take.
func (l *waitQueue) timeOf(v client.Version) int64 { return v.Time().UnixMilli() * l.perMilli }

// tickets is the value of the ticket key.
type tickets struct {
	last      int64 // the last ticket issued
	floor     int64 // lower bound of all waiters' tickets, so that scans skip tombstones
	temporary bool  // the key may be deleted once the queue is empty
}

func (l *waitQueue) tickets(text []byte, err error) (t tickets, _ error) {
	if errors.Is(err, client.ErrNotFound) {
		return tickets{floor: 1, temporary: l.temporary}, nil
	}
	if err != nil {
		return t, err
	}
	if _, err := fmt.Sscanf(string(text), "%d %d", &t.last, &t.floor); err != nil {
		return t, l.foreign(l.ticket)
	}
	t.temporary = bytes.HasSuffix(text, []byte(temporaryMark))
	return t, l.checkKind(t)
}

// checkKind refuses the ticket key of the other kind of queue. An observer would miss a lock's
// holders, and the tokens of a lock that an election has used could go back.
func (l *waitQueue) checkKind(t tickets) error {
	var detail string
	switch elects := l.perMilli == termsPerMilli; {
	case elects && t.last >= endOfTerms:
		detail = "this is a lock, not an election: use another name"
	case !elects && t.last >= firstTerm && t.last < endOfTerms:
		detail = "this is an election, not a lock: use another name"
	default:
		return nil
	}
	name := bytes.TrimSuffix(l.ticket, []byte(kv.TicketKeySuffix))
	return &client.Error{Verb: "use name", Key: name, Kind: client.ErrInvalid, Detail: detail}
}

// txn runs a transaction that writes the queue's keys.
func (l *waitQueue) txn(ctx context.Context, f func(*client.Tx) error) error {
	return l.c.Txn(ctx, func(tx *client.Tx) error {
		friend.Static[client.Client]().WriteLock(tx)
		return f(tx)
	})
}

func (t tickets) encode() []byte {
	text := fmt.Appendf(nil, "%d %d", t.last, t.floor)
	if t.temporary {
		text = append(text, temporaryMark...)
	}
	return text
}

func (l *waitQueue) foreign(key []byte) error {
	return &client.Error{Verb: "wait for lock", Key: key, Kind: client.ErrInvalid,
		Detail: "this key was not written by a lock or election: delete it, or use another name"}
}

// ticketOf parses the ticket in a waiter's key.
func (l *waitQueue) ticketOf(key []byte) (int64, error) {
	digits, _, _ := strings.Cut(string(key[len(l.prefix):]), "/")
	n, err := strconv.ParseInt(digits, 10, 64)
	if err != nil || len(digits) != ticketDigits {
		return 0, l.foreign(key)
	}
	return n, nil
}

// lowest returns the first waiter with a ticket between t.floor and t.last, or nil.
func (l *waitQueue) lowest(ctx context.Context, t tickets) (*client.KeyValue, int64, error) {
	for row, err := range l.c.Scan(ctx, l.from(t.floor), l.from(t.last+1), client.WithLimit(1)) {
		if err != nil {
			return nil, 0, err
		}
		ticket, err := l.ticketOf(row.Key)
		return &row, ticket, err
	}
	return nil, 0, nil
}

// list returns the waiters in a span, and the version of that snapshot.
func (l *waitQueue) list(
	ctx context.Context, start, end []byte, opts ...client.ScanOption,
) (found []client.KeyValue, at client.Version, err error) {
	var last *client.Tx
	err = l.c.Txn(ctx, func(tx *client.Tx) error {
		found, last = nil, tx
		for row, err := range tx.Scan(start, end, opts...) {
			if err != nil {
				return err
			}
			if _, err := l.ticketOf(row.Key); err != nil {
				return err
			}
			found = append(found, row)
		}
		return nil
	})
	return found, last.Version(), err
}

// changed blocks until a key in the span changes after the given version.
func (l *waitQueue) changed(ctx context.Context, start, end []byte, after client.Version) error {
	for b, err := range l.c.Watch(ctx, start, end, client.AfterVersion(after), client.Unordered()) {
		if errors.Is(err, client.ErrTooOld) {
			return nil // something may have changed, so the caller checks again
		}
		if err != nil {
			return err
		}
		if len(b.Events) > 0 {
			return nil
		}
	}
	return ctx.Err()
}

// waiter is one entry in a waitQueue.
type waiter struct {
	queue   *waitQueue
	session *client.Session
	attempt string
	ticket  int64
	key     []byte
	floor   int64 // lower bound of all waiters' tickets
	first   bool
	taken   client.Version // version at which the key was written; 0 if the outcome is unknown

	temporary bool        // the ticket key was temporary when the waiter joined
	joined    time.Time   // when the ticket was chosen
	attached  atomic.Bool // the ticket key may be attached to the session

	attachedOnJoin bool

	mu          sync.Mutex
	done        <-chan struct{}
	loss        error  // why the holder is not queued, although it has not left
	lapsed      error  // why the session was lost before the holder left
	closeDone   func() // nil unless the waiter is a holder
	stopMonitor func()

	once sync.Once
	left chan struct{} // closed once the key has been removed
	err  error
	// The state of deleteKey, which only the removal uses until left is closed.
	removals int  // attempts
	unsure   bool // one may have deleted the key
	missing  error
}

// join enqueues a waiter and blocks until it is first. With tryOnly it fails with ErrConflict
// instead if the queue is not empty.
func (l *waitQueue) join(
	ctx context.Context, s *client.Session, value []byte, tryOnly bool,
) (*waiter, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(sessionContext{context.Background(), s}, cancel)()
	p := &waiter{
		queue: l, session: s, attempt: rand.Text()[:attemptChars], left: make(chan struct{}),
	}
	var last *client.Tx
	err := l.txn(ctx, func(tx *client.Tx) error {
		last = tx
		return p.take(ctx, tx, value, tryOnly)
	})
	if err != nil && !errors.Is(err, client.ErrUnknownOutcome) || p.key == nil {
		return nil, cause(s, err)
	}
	friend.Of(s).DeleteOnEnd(p.key, true)
	if p.taken = last.Version(); err == nil && !p.first {
		var loss error
		stop := p.monitor(func(err error) { loss = err; cancel() })
		err = p.await(ctx)
		stop()
		err = cmp.Or(loss, err)
	} else if err == nil && p.attached.Load() {
		err = p.confirmAttachment(ctx)
	}
	if err != nil {
		p.giveUp()
		return nil, cause(s, err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done, p.closeDone = friend.Of(s).NewDependent()
	p.stopMonitor = p.monitor(func(loss error) {
		if p.endHold(loss) {
			p.giveUp() // the key may remain, and even be detached from the session
		}
	})
	return p, nil
}

// endHold records that the holder has left, or with a loss, was removed. It reports whether the
// waiter was still a holder.
func (p *waiter) endHold(loss error) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closeDone == nil {
		return false
	}
	if loss != nil {
		p.closeDone()
	} else {
		p.lapsed = friend.Of(p.session).Lost()
	}
	p.closeDone, p.loss = nil, loss
	return true
}

// cause returns the session's error if it has ended, since that explains any other error.
func cause(s *client.Session, err error) error {
	if ended := s.Err(); ended != nil {
		return ended
	}
	return err
}

// take issues a ticket and writes the waiter's key.
func (p *waiter) take(ctx context.Context, tx *client.Tx, value []byte, tryOnly bool) error {
	l := p.queue
	var reading sync.WaitGroup
	if at := l.absent.Swap(0); at != 0 {
		friend.Of(p.session).AssumeAbsent(tx, l.ticket, client.Version(at))
	} else {
		reading.Go(func() { friend.Of(p.session).Prefetch(tx) })
	}
	if !l.temporary {
		reading.Go(func() { l.noteIfEmpty(ctx) })
	}
	r, err := tx.Get(l.ticket)
	reading.Wait()
	t, err := l.tickets(r.Value, err)
	if err != nil {
		return err
	}
	var before *client.KeyValue
	var floor int64
	if r.Version != 0 && uint64(r.Version) != l.empty.Load() {
		// This scan need not be part of the transaction: a removed waiter never reappears, and
		// adding a waiter forces the transaction to retry.
		if before, floor, err = l.lowest(ctx, t); err != nil {
			return err
		}
	}
	if before != nil && tryOnly {
		return &client.ConflictError{
			Verb: "lock", Key: before.Key, Found: true, Value: before.Value, Version: before.Version,
			Detail: fmt.Sprintf("the lock is already held, with token %d", floor),
		}
	}
	attach := l.attaches && before == nil && t.temporary && l.timeOf(tx.Snapshot()) > t.last
	p.attached.Store(attach)
	p.attachedOnJoin = attach
	if t.last, err = l.nextTicket(ctx, t, tx.Snapshot()); err != nil {
		return err
	}
	if t.floor = floor; before == nil {
		t.floor = t.last
		tx.Delete(l.fence())
	}
	p.ticket, p.floor, p.first, p.temporary = t.last, t.floor, before == nil, t.temporary
	p.joined = time.Now() //lint:allow clock only shortens a wait
	p.key = fmt.Appendf(l.from(p.ticket), "/%v-%s", p.session.ID(), p.attempt)
	if !attach {
		tx.Put(l.ticket, t.encode())
	} else if err := tx.PutDuring(p.session, l.ticket, t.encode()); err != nil {
		return err
	}
	return tx.PutDuring(p.session, p.key, value)
}

// noteIfEmpty reads an election's ticket key, which outlives its waiters, together with what
// follows it. If nothing does, take needs no scan after its own read of that key.
func (l *waitQueue) noteIfEmpty(ctx context.Context) {
	var version client.Version
	for row, err := range l.c.Scan(ctx, l.ticket, l.end(), client.WithLimit(2)) {
		if err != nil || !bytes.Equal(row.Key, l.ticket) {
			return
		}
		if _, err := l.tickets(row.Value, nil); err == nil {
			version = row.Version
		}
	}
	if version != 0 {
		l.empty.Store(uint64(version))
	}
}

// await blocks until the waiter has no predecessor.
func (p *waiter) await(ctx context.Context) error {
	for {
		var queued error
		var verifying sync.WaitGroup
		verifying.Go(func() { queued = p.verify(ctx) })
		before, at, err := p.before(ctx)
		verifying.Wait()
		if err = cmp.Or(err, queued); err != nil || before == nil {
			p.first = err == nil
			return err
		}
		err = p.queue.changed(ctx, before, append(before, 0), at)
		if ctx.Err() != nil {
			return &client.Error{Verb: "wait for lock", Key: before, Kind: client.ErrUnavailable,
				Cause: ctx.Err(), Detail: "still waiting for the earlier holder or waiter that owns this key: " + ctx.Err().Error()}
		}
		if err != nil {
			return err
		}
	}
}

// before returns the key of the waiter's predecessor, or nil, and the version at which it was read.
func (p *waiter) before(ctx context.Context) ([]byte, client.Version, error) {
	start, end := p.queue.from(p.floor), append(bytes.Clone(p.key), 0)
	found, at, err := p.queue.list(ctx, start, end, client.Reverse(), client.WithLimit(2))
	switch {
	case err != nil:
		return nil, 0, err
	case len(found) == 0 || !bytes.Equal(found[0].Key, p.key):
		return nil, 0, p.lost(keyDeleted)
	case len(found) == 1:
		return nil, at, nil
	}
	return found[1].Key, at, nil
}

// giveUp deletes the waiter's key in the background. It retries until it succeeds or the session
// ends, because a leftover key would block all other waiters.
func (p *waiter) giveUp() {
	p.once.Do(func() {
		p.queue.leaving.Go(func() {
			defer close(p.left)
			ctx := sessionContext{context.Background(), p.session}
			cleaned := p.removeWithTickets(ctx)
			for again := !cleaned; again; {
				p.err = p.queue.txn(ctx, p.remove)
				p.noteRemoval(p.err)
				refused := errors.Is(p.err, client.ErrReadOnly)
				if refused {
					select {
					case <-time.After(refusedRetryDelay): //lint:allow clock backoff
					case <-ctx.Done():
					}
				}
				again = (refused || errors.Is(p.err, client.ErrUnknownOutcome)) && ctx.Err() == nil
			}
			if p.err == nil {
				friend.Of(p.session).DeleteOnEnd(p.key, false)
			}
			if ctx.Err() != nil {
				p.err = nil // the key is deleted with the session
			} else if p.err == nil && p.first && p.taken != 0 {
				p.queue.empty.Store(uint64(p.taken))
			}
			if p.err == nil && !cleaned && ctx.Err() == nil {
				p.cleanUp(ctx)
			}
		})
	})
}

func (p *waiter) remove(tx *client.Tx) error {
	if p.taken == 0 {
		if err := p.abortJoin(tx); err != nil {
			return err
		}
	}
	if err := p.deleteKey(tx); err != nil {
		return err
	}
	tx.Detach(p.session, p.key)
	if p.attached.Load() {
		tx.Detach(p.session, p.queue.ticket)
	}
	return nil
}

// abortJoin stops the transaction that enqueues the waiter, which may still be in flight. That has
// read the ticket key, so rewriting the key prevents it from committing. A full prefix refuses the
// write, so it is left out if the transaction has committed.
func (p *waiter) abortJoin(tx *client.Tx) error {
	if _, err := tx.Get(p.key); !errors.Is(err, client.ErrNotFound) {
		return err
	}
	r, err := tx.Get(p.queue.ticket)
	t, err := p.queue.tickets(r.Value, err)
	if err == nil {
		tx.Put(p.queue.ticket, t.encode())
	}
	return err
}

// leave removes a holder, and waits for the removal until ctx ends. It reports a loss first.
func (p *waiter) leave(ctx context.Context) error {
	p.stopMonitor()
	p.endHold(nil)
	p.giveUp()
	select {
	case <-p.left:
		return cmp.Or(p.knownLoss(), p.missing, p.err)
	case <-ctx.Done():
		return cmp.Or[error](p.knownLoss(), &client.Error{Verb: "unlock", Key: p.key,
			Kind: client.ErrUnknownOutcome, Cause: ctx.Err(), Detail: "stopped waiting; the lock is still being released in the background"})
	}
}

// sessionContext is a context that ends with a session.
type sessionContext struct {
	context.Context
	session *client.Session
}

func (l sessionContext) Done() <-chan struct{} { return l.session.Done() }

func (l sessionContext) Err() error {
	select {
	case <-l.session.Done():
		return context.Canceled
	default:
		return nil
	}
}
