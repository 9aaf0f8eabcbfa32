package recipes

import (
	"bytes"
	"context"
	"iter"

	"github.com/flotilla-kv/flotilla/client"
)

// Election elects one leader among competing processes. It works like a [Mutex] whose holder others
// can observe, so the same caveats about sessions and paused processes apply. The term number is
// the fencing token.
//
// An Election is safe for concurrent use.
type Election struct{ queue *waitQueue }

// NewElection returns the election with the given name, which is created on first use. The name may
// be a prefix of another. If it is a Mutex's, the methods fail with [client.ErrInvalid].
func NewElection(c *client.Client, name []byte) *Election {
	return &Election{newWaitQueue(c, name, termsPerMilli)}
}

// Leader describes an election's leader: its term, and the value that it passed to Campaign, such
// as its address.
type Leader struct {
	Term  int64
	Value []byte
}

// Leadership represents this process's term as leader.
type Leadership struct{ *waiter }

// Campaign blocks until this process is the leader, and then publishes value to observers. If ctx
// ends first, the candidacy is withdrawn. If the session ends first, or someone removes the
// candidate, the error is [client.ErrSessionEnded].
func (e *Election) Campaign(
	ctx context.Context, s *client.Session, value []byte,
) (*Leadership, error) {
	p, err := e.queue.join(ctx, s, value, false)
	if err != nil {
		return nil, err
	}
	return &Leadership{p}, nil
}

// Term returns the term number, which is higher than that of every earlier leader, even if the
// cluster has been restored from a backup since. Terms are not consecutive: each is at least the
// cluster's time in milliseconds.
func (l *Leadership) Term() int64 { return l.ticket }

// Resign hands leadership to the next candidate. Like [Held.Unlock], it reports if leadership was
// lost before. ctx only limits the wait: the term ends regardless.
func (l *Leadership) Resign(ctx context.Context) error { return l.leave(ctx) }

// Leader returns the current leader, or [client.ErrNotFound] if no one is elected.
func (e *Election) Leader(ctx context.Context) (Leader, error) {
	for leader, err := range e.observe(ctx) {
		if err == nil && leader.Term == 0 {
			err = &client.Error{Verb: "get the leader", Key: e.queue.ticket, Kind: client.ErrNotFound}
		}
		return leader, err
	}
	return Leader{}, ctx.Err()
}

// Observe yields the current leader, and then each new one. Very short terms may be skipped. The
// sequence continues until the caller breaks out of the loop, or ends with an error, for example
// when ctx ends.
func (e *Election) Observe(ctx context.Context) iter.Seq2[Leader, error] {
	return func(yield func(Leader, error) bool) {
		seen := int64(0)
		for leader, err := range e.observe(ctx) {
			if err == nil && leader.Term <= seen {
				continue
			}
			if seen = leader.Term; !yield(leader, err) {
				return
			}
		}
	}
}

// observe is like Observe, but also yields term 0 while there is no leader.
func (e *Election) observe(ctx context.Context) iter.Seq2[Leader, error] {
	return func(yield func(Leader, error) bool) {
		l := e.queue
		r, err := l.c.Get(ctx, l.ticket)
		t, err := l.tickets(r.Value, err)
		for err == nil {
			start, end := l.from(t.floor), l.end()
			found, at, failed := l.list(ctx, start, end, client.WithLimit(1))
			if err = failed; err != nil {
				break
			}
			var leader Leader
			if len(found) > 0 {
				start, end = found[0].Key, append(bytes.Clone(found[0].Key), 0)
				t.floor, _ = l.ticketOf(start) // list has validated the key
				leader = Leader{Term: t.floor, Value: found[0].Value}
			}
			if !yield(leader, nil) {
				return
			}
			err = l.changed(ctx, start, end, at)
		}
		yield(Leader{}, err)
	}
}
