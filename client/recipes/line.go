package recipes

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/client"
)

// line is where sessions stand that want something which only one can have at a time. Mutex and
// Election are made of it. Its keys are
//
//	NAME/line                                       the last ticket, and a floor for all places
//	NAME/line/0000000000000000042/SESSION-ATTEMPT   a place, with its ticket
//
// Whoever comes draws the next ticket in the transaction that writes its place, so no two places
// have the same. Places go when they are given up, or with their session. The lowest one is the
// first: it has what all want. Each of the others watches the nearest place before its own, and
// nothing else, so only one looks when somebody goes.
//
// Places are never added before another one. So who has seen once that no place is left before its
// own stays the first until its own place goes, and the tickets of those who are the first rise.
type line struct {
	c      *client.Client
	ticket []byte
	places []byte

	// empty is a version of the key of the tickets: if it still has that, no place is left.
	empty   atomic.Uint64
	leaving sync.WaitGroup // places that are being given up; each of them ends with its session
}

const (
	ticketDigits = 19
	attemptChars = 8 // of 32 letters and digits each
)

func newLine(c *client.Client, name []byte) *line {
	ticket := append(bytes.Clone(name), "/line"...)
	return &line{c: c, ticket: ticket, places: append(bytes.Clone(ticket), '/')}
}

// from returns the lowest key that a place with a ticket can have.
func (l *line) from(ticket int64) []byte {
	return fmt.Appendf(bytes.Clone(l.places), "%0*d", ticketDigits, ticket)
}

// end returns the end of the span of all places: the first six digits of a ticket are zeros for
// centuries. Beyond it there may be keys of a line whose name begins with this one's keys.
func (l *line) end() []byte { return l.from(1e13) }

// tickets are what the line's own key says.
type tickets struct {
	last  int64 // that was drawn
	floor int64 // no place has a lower one. Deleted keys stay for a while: scans begin behind them
}

func (l *line) tickets(text []byte, err error) (t tickets, _ error) {
	if errors.Is(err, client.ErrNotFound) {
		return tickets{floor: 1}, nil
	}
	if err != nil {
		return t, err
	}
	if _, err := fmt.Sscanf(string(text), "%d %d", &t.last, &t.floor); err != nil {
		return t, l.foreign(l.ticket)
	}
	return t, nil
}

func (l *line) setTickets(tx *client.Tx, t tickets) {
	tx.Put(l.ticket, fmt.Appendf(nil, "%d %d", t.last, t.floor))
}

func (l *line) foreign(key []byte) error {
	return &client.Error{Verb: "stand in line", Key: key, Kind: client.ErrInvalid,
		Detail: "somebody else has written this key: delete it, or take another name"}
}

// ticketOf returns the ticket of a place.
func (l *line) ticketOf(key []byte) (int64, error) {
	digits, _, _ := strings.Cut(string(key[len(l.places):]), "/")
	n, err := strconv.ParseInt(digits, 10, 64)
	if err != nil || len(digits) != ticketDigits {
		return 0, l.foreign(key)
	}
	return n, nil
}

// lowest returns the first place with a ticket from t.floor to t.last; nil if none is left.
func (l *line) lowest(ctx context.Context, t tickets) (*client.KeyValue, int64, error) {
	for kv, err := range l.c.Scan(ctx, l.from(t.floor), l.from(t.last+1), client.WithLimit(1)) {
		if err != nil {
			return nil, 0, err
		}
		ticket, err := l.ticketOf(kv.Key)
		return &kv, ticket, err
	}
	return nil, 0, nil
}

// look returns the places in a span, and when they were there.
func (l *line) look(
	ctx context.Context, start, end []byte, opts ...client.ScanOption,
) (found []client.KeyValue, at client.Version, err error) {
	var last *client.Tx
	err = l.c.Txn(ctx, func(tx *client.Tx) error {
		found, last = nil, tx
		for kv, err := range tx.Scan(start, end, opts...) {
			if err != nil {
				return err
			}
			if _, err := l.ticketOf(kv.Key); err != nil {
				return err
			}
			found = append(found, kv)
		}
		return nil
	})
	return found, last.Version(), err
}

// changed returns when something in a span has changed after a version.
func (l *line) changed(ctx context.Context, start, end []byte, after client.Version) error {
	for b, err := range l.c.Watch(ctx, start, end, client.After(after), client.Unordered()) {
		if errors.Is(err, client.ErrTooOld) {
			return nil // perhaps: look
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

// place is a place in a line.
type place struct {
	line    *line
	session *client.Session
	attempt string
	ticket  int64
	key     []byte
	floor   int64 // no place has a lower ticket
	first   bool
	taken   client.Version // 0: perhaps never

	once sync.Once
	left chan struct{} // closed when the place is given up
	err  error
}

// join takes a place, and waits until it is the first. With impatient it takes none if there is
// another one: then the error is an ErrConflict.
func (l *line) join(
	ctx context.Context, s *client.Session, value []byte, impatient bool,
) (*place, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(life{context.Background(), s}, cancel)()
	p := &place{
		line: l, session: s, attempt: rand.Text()[:attemptChars], left: make(chan struct{}),
	}
	var last *client.Tx
	err := l.c.Txn(ctx, func(tx *client.Tx) error {
		last = tx
		return p.take(ctx, tx, value, impatient)
	})
	if err != nil && !errors.Is(err, client.ErrUnknownOutcome) || p.key == nil {
		return nil, cause(s, err)
	}
	if p.taken = last.Version(); err == nil && !p.first {
		err = p.await(ctx)
	}
	if err != nil {
		p.giveUp()
		return nil, cause(s, err)
	}
	return p, nil
}

// cause returns the error of a session if it has ended, since that explains all others.
func cause(s *client.Session, err error) error {
	if ended := s.Err(); ended != nil {
		return ended
	}
	return err
}

// take draws a ticket.
func (p *place) take(ctx context.Context, tx *client.Tx, value []byte, impatient bool) error {
	l := p.line
	r, err := tx.Get(l.ticket)
	t, err := l.tickets(r.Value, err)
	if err != nil {
		return err
	}
	var before *client.KeyValue
	var floor int64
	if r.Version == 0 || uint64(r.Version) != l.empty.Load() {
		// This need not be a part of the transaction: if a place is gone, it stays gone, and if a
		// new one comes, the transaction runs again.
		if before, floor, err = l.lowest(ctx, t); err != nil {
			return err
		}
	}
	if before != nil && impatient {
		return &client.ConflictError{
			Verb: "lock", Key: before.Key, Found: true, Value: before.Value, Version: before.Version,
			Detail: fmt.Sprintf("somebody else has it, with token %d", floor),
		}
	}
	t.last++
	if t.floor = t.last; before != nil {
		t.floor = floor
	}
	p.ticket, p.floor, p.first = t.last, t.floor, before == nil
	p.key = fmt.Appendf(l.from(p.ticket), "/%v-%s", p.session.ID(), p.attempt)
	l.setTickets(tx, t)
	return tx.PutDuring(p.session, p.key, value)
}

// await returns when no place is left before this one.
func (p *place) await(ctx context.Context) error {
	for {
		before, at, err := p.before(ctx)
		if err != nil || before == nil {
			p.first = err == nil
			return err
		}
		err = p.line.changed(ctx, before, append(before, 0), at)
		if ctx.Err() != nil {
			return &client.Error{Verb: "stand in line", Key: before, Kind: client.ErrUnavailable,
				Cause: ctx.Err(), Detail: "this place was still before: " + ctx.Err().Error()}
		}
		if err != nil {
			return err
		}
	}
}

// before returns the nearest place before this one, and when it was there; nil if there is none.
func (p *place) before(ctx context.Context) ([]byte, client.Version, error) {
	start, end := p.line.from(p.floor), append(bytes.Clone(p.key), 0)
	found, at, err := p.line.look(ctx, start, end, client.Reverse(), client.WithLimit(2))
	switch {
	case err != nil:
		return nil, 0, err
	case len(found) == 0 || !bytes.Equal(found[0].Key, p.key):
		return nil, 0, p.lost()
	case len(found) == 1:
		return nil, at, nil
	}
	return found[1].Key, at, nil
}

func (p *place) lost() error {
	return &client.Error{Verb: "stand in line", Key: p.key, Kind: client.ErrSessionEnded,
		Detail: "its place in the line is gone: begin a new session, and stand in line again"}
}

// Done returns a channel that is closed when the session has ended, or may have. Then somebody else
// may hold the lock, or lead.
func (p *place) Done() <-chan struct{} { return p.session.Done() }

// Check has a transaction fail if this program does not hold the lock, or lead, at the moment at
// which the transaction takes effect. The error is an ErrSessionEnded. So what is written to this
// cluster needs no other protection.
func (p *place) Check(tx *client.Tx) error {
	_, err := tx.Get(p.key)
	if errors.Is(err, client.ErrNotFound) {
		return p.lost()
	}
	return err
}

// giveUp begins to delete the place. That goes on until it is done, or the session has ended: a
// place that was forgotten would hold up everybody else.
func (p *place) giveUp() {
	p.once.Do(func() {
		p.line.leaving.Go(func() {
			defer close(p.left)
			ctx := life{context.Background(), p.session}
			for again := true; again; {
				p.err = p.line.c.Txn(ctx, p.remove)
				again = errors.Is(p.err, client.ErrUnknownOutcome) && ctx.Err() == nil
			}
			if ctx.Err() != nil {
				p.err = nil // it goes with the session
			} else if p.err == nil && p.first && p.taken != 0 {
				p.line.empty.Store(uint64(p.taken))
			}
		})
	})
}

func (p *place) remove(tx *client.Tx) error {
	if p.taken == 0 {
		// The transaction that takes the place may still be under way. It has read the tickets, so
		// it can no longer commit when they are written again.
		r, err := tx.Get(p.line.ticket)
		t, err := p.line.tickets(r.Value, err)
		if err != nil {
			return err
		}
		p.line.setTickets(tx, t)
	}
	tx.Delete(p.key)
	tx.Detach(p.session, p.key)
	return nil
}

// leave gives the place up, and waits for that until ctx ends.
func (p *place) leave(ctx context.Context) error {
	p.giveUp()
	select {
	case <-p.left:
		return p.err
	case <-ctx.Done():
		return &client.Error{Verb: "unlock", Key: p.key, Kind: client.ErrUnknownOutcome,
			Cause: ctx.Err(), Detail: "the place goes, but nobody waits for that any more"}
	}
}

// life is a context that ends with a session.
type life struct {
	context.Context
	session *client.Session
}

func (l life) Done() <-chan struct{} { return l.session.Done() }

func (l life) Err() error {
	select {
	case <-l.session.Done():
		return context.Canceled
	default:
		return nil
	}
}
