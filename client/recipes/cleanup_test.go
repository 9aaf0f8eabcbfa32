package recipes_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func (p *process) wantLockKeys(when string, want int) {
	p.t.Helper()
	var keys []string
	for kv, err := range p.lockKeys(printer) {
		must(p.t, err)
		keys = append(keys, string(kv.Key))
	}
	if len(keys) != want {
		p.t.Fatalf("%s, the lock has the keys %q, want %d", when, keys, want)
	}
}

func TestAFreeLockLeavesNoKey(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ contended, crashes bool }{{}, {true, false}, {false, true}, {true, true}} {
		s := clienttest.Start(t, 1)
		a, b := start(t, s), start(t, s)
		held := a.take()
		if c.crashes {
			must(t, held.CleanUpWithSession(t.Context()))
		}
		var next <-chan error
		if c.contended {
			next = b.enqueue(t.Context(), 2)
		}
		if c.crashes {
			must(t, a.End(t.Context()))
		} else {
			must(t, held.Unlock(t.Context()))
		}
		if c.contended {
			must(t, <-next)
		}
		b.wantLockKeys(fmt.Sprintf("with %+v", c), 0)
		if token := b.take().Token(); token <= held.Token() {
			t.Errorf("%+v: token %d came after %d", c, token, held.Token())
		}
	}
}

func TestTheTicketKeyStaysWhileItIsNeeded(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a, b := start(t, s), start(t, s)
	ahead := time.Now().Add(time.Hour).UnixMicro()
	_, err := a.Client.Put(t.Context(), []byte(printer+"/line"), fmt.Append(nil, ahead, ahead, " temporary"))
	must(t, err)
	must(t, a.take().Unlock(t.Context()))
	a.wantLockKeys("with a token that is ahead of the clock", 1)
	a.deleteTicketKey()

	held, next := a.take(), make(chan *recipes.Held)
	go func() {
		held, _ := b.lock.Lock(t.Context(), b.Session)
		next <- held
	}()
	awaitWaiters(t, a.Client, 2)
	must(t, held.CleanUpWithSession(t.Context()))
	must(t, held.Unlock(t.Context()))
	held = <-next
	a.wantLockKeys("with a second holder", 2)

	a.overwriteTicketKey(fmt.Sprint(held.Token(), held.Token()))
	must(t, held.Unlock(t.Context()))
	held = a.take()
	must(t, held.Unlock(t.Context()))
	a.wantLockKeys("after a released client's write", 1)
}

func TestCheckFailsOnceTheSessionsEndHasDeletedTheTicketKey(t *testing.T) {
	t.Parallel()
	p := start(t, clienttest.Start(t, 1))
	held := p.take()
	must(t, held.CleanUpWithSession(t.Context()))
	must(t, p.Txn(t.Context(), held.Check))
	p.deleteTicketKey()
	p.take()
	if err := p.Txn(t.Context(), held.Check); !errors.Is(err, client.ErrSessionEnded) {
		t.Errorf("Check returned %v", err)
	}
}

// Clients of release 0.6.0 take the millisecond of their snapshot as the ticket of a free lock. The
// fake clock stands still, so the key must not be deleted in the millisecond of the last token.
func TestATicketKeyThatIsAttachedOnJoinOutlastsItsToken(t *testing.T) {
	t.Parallel()
	for _, ahead := range []time.Duration{0, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			_, c := startWithFakeClock(t)
			ticketKey, last := []byte(printer+"/line"), time.Now().Add(ahead).UnixMicro()
			if ahead > 0 {
				_, err := c.Put(t.Context(), ticketKey, fmt.Append(nil, last, last, " temporary"))
				must(t, err)
			}
			session, err := c.NewSession(t.Context(), time.Minute)
			must(t, err)
			p := &process{t, c, session, recipes.NewMutex(c, []byte(printer))}
			p.lock.CleanUpWithSession()
			token := p.take().Token()
			must(t, session.End(t.Context()))
			must(t, c.Txn(t.Context(), func(tx *client.Tx) error {
				_, err := tx.Get(ticketKey)
				if next := tx.Snapshot().Time().UnixMilli() * 1000; err != nil && next <= token {
					t.Errorf("ahead by %v: token %d could follow %d: %v", ahead, next, token, err)
				}
				return nil
			}))
		})
	}
}

func TestEndSessionLeavesNoKey(t *testing.T) {
	t.Parallel()
	for _, interference := range []string{"none", "a waiter", "an overwrite"} {
		s := clienttest.Start(t, 1)
		a, b := start(t, s), start(t, s)
		a.lock.CleanUpWithSession()
		held := a.take()
		switch interference {
		case "a waiter":
			ctx, cancel := context.WithCancel(t.Context())
			left := b.enqueue(ctx, 2)
			cancel()
			<-left
			awaitWaiters(t, a.Client, 1)
		case "an overwrite":
			b.overwrite(string(held.Key()), []byte{})
		}
		err := held.EndSession(t.Context())
		if lost := interference == "an overwrite"; !lost {
			must(t, err)
		} else if !errors.Is(err, client.ErrSessionEnded) {
			t.Errorf("after an overwrite, EndSession returned %v", err)
		}
		b.wantLockKeys("after "+interference, 0)
	}
}

func TestALockWhoseReleaseFailsStaysAttachedToItsSession(t *testing.T) {
	t.Parallel()
	for _, refused := range []string{"/line", "/line/"} {
		s := clienttest.Start(t, 1)
		p := start(t, s)
		p.lock.CleanUpWithSession()
		held := p.take()
		_, err := p.Session.Put(t.Context(), []byte(printer+"/other"), nil)
		must(t, err)
		s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			if r.Verb == kv.VerbCompareAndSwap && kv.IsTicketKey(r.Key) == (refused == "/line") {
				return clienttest.Refuse
			}
			return clienttest.Serve
		})
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if err := held.EndSession(ctx); err == nil {
			t.Errorf("EndSession succeeded without deleting %s", refused)
		}
		_, err = p.Client.EndSession(t.Context(), p.ID()) // as its expiry would
		must(t, err)
		p.wantLockKeys(fmt.Sprintf("after a refused deletion of %s", refused), 0)
	}
}

// A client of any release takes a missing ticket key for a free lock. A transaction that has
// passed Check before the ticket key was attached depends only on the holder's key.
func TestATicketKeyThatWasAttachedLaterOutlastsTheHoldersKey(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	p := start(t, s)
	held := p.take()
	must(t, held.CleanUpWithSession(t.Context()))
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb == kv.VerbCompareAndSwap {
			return clienttest.Refuse
		}
		return clienttest.Serve
	})
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if err := held.EndSession(ctx); err == nil {
		t.Error("EndSession succeeded without deleting the holder's key")
	}
	p.wantLockKeys("while the holder's key cannot be deleted", 2)
}

func TestAnOutdatedPrefetchIsOnlyAHint(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a, b := start(t, s), start(t, s)
	a.lock.Prefetch(t.Context())
	held := b.take()
	if _, err := a.lock.TryLock(t.Context(), a.Session); !errors.Is(err, client.ErrConflict) {
		t.Fatalf("TryLock of a held lock returned %v", err)
	}
	must(t, held.Unlock(t.Context()))

	a.lock.Prefetch(t.Context())
	held = b.take()
	must(t, held.Unlock(t.Context()))
	next := a.take()
	if next.Token() <= held.Token() {
		t.Errorf("token %d came after %d", next.Token(), held.Token())
	}
	must(t, next.Unlock(t.Context()))

	a.lock.Prefetch(t.Context())
	_, err := b.EndSession(t.Context(), a.ID())
	must(t, err)
	if _, err := a.lock.Lock(t.Context(), a.Session); !errors.Is(err, client.ErrSessionEnded) {
		t.Errorf("Lock with an ended session returned %v", err)
	}
	a.wantLockKeys("after its session has ended", 0)
}
