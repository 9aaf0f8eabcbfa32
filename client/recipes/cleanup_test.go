package recipes_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

func (p *process) wantLockKeys(when string, want int) {
	p.t.Helper()
	var keys []string
	for kv, err := range p.Scan(p.t.Context(), []byte(printer), client.PrefixEnd([]byte(printer))) {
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
	_, err = a.Delete(t.Context(), []byte(printer+"/line"))
	must(t, err)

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

	_, err = a.Client.Put(t.Context(), []byte(printer+"/line"), fmt.Append(nil, held.Token(), held.Token()))
	must(t, err)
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
	_, err := p.Delete(t.Context(), []byte(printer+"/line"))
	must(t, err)
	p.take()
	if err := p.Txn(t.Context(), held.Check); !errors.Is(err, client.ErrSessionEnded) {
		t.Errorf("Check returned %v", err)
	}
}
