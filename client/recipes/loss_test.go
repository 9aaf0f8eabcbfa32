package recipes_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	sessionTTL        = 10 * time.Second
	keepAliveInterval = sessionTTL/3 - sessionTTL/20
)

// holder is a lock or a leadership.
type holder interface {
	Done() <-chan struct{}
	Err() error
	Check(*client.Tx) error
}

// contender acquires locks or leaderships with one session. Its clock is fake, so all tickets are
// taken in the same millisecond unless the test sleeps.
type contender struct {
	*process
	server *clienttest.Server
	elects bool
}

func newContender(t *testing.T, elects bool) *contender {
	s, c := startWithFakeClock(t)
	session, err := c.NewSession(t.Context(), sessionTTL)
	must(t, err)
	return &contender{&process{t, c, session, recipes.NewMutex(c, []byte(printer))}, s, elects}
}

func (c *contender) acquire(name string) (holder, error) {
	if c.elects {
		return recipes.NewElection(c.Client, []byte(name)).Campaign(c.t.Context(), c.Session, nil)
	}
	return recipes.NewMutex(c.Client, []byte(name)).Lock(c.t.Context(), c.Session)
}

func (c *contender) hold(name string) holder {
	c.t.Helper()
	h, err := c.acquire(name)
	must(c.t, err)
	return h
}

// wait starts a waiter, and returns its result.
func (c *contender) wait() <-chan error {
	result := make(chan error, 1)
	go func() {
		_, err := c.acquire(printer)
		result <- err
	}()
	synctest.Wait()
	return result
}

// lockKeys scans a prefix like a client of the previous release, which sees the keys of locks.
func (p *process) lockKeys(prefix string, opts ...client.ScanOption) iter.Seq2[client.KeyValue, error] {
	return p.ScanPrefix(p.t.Context(), []byte(prefix),
		append(opts, friend.Static[client.Client]().WithLockKeys())...)
}

// overwrite writes like a client of the previous release. A nil value deletes the key.
func (p *process) overwrite(key string, value []byte) {
	p.t.Helper()
	must(p.t, p.Txn(p.t.Context(), func(tx *client.Tx) error {
		friend.Static[client.Client]().ReplaceLocks(tx)
		if tx.Delete([]byte(key)); value != nil {
			tx.Put([]byte(key), value)
		}
		return nil
	}))
}

func (p *process) deletePrefix(prefix string) {
	for row, err := range p.lockKeys(prefix) {
		must(p.t, err)
		p.overwrite(string(row.Key), nil)
	}
}

func (p *process) deleteTicketKey() { p.overwrite(printer+"/line", nil) }

func (p *process) overwriteTicketKey(value string) { p.overwrite(printer+"/line", []byte(value)) }

func forLocksAndElections(t *testing.T, name string, test func(*testing.T, *contender)) {
	for kind, elects := range map[string]bool{"lock": false, "election": true} {
		t.Run(kind+name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, newContender(t, elects)) })
		})
	}
}

func isDone(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}

func wantLost(t *testing.T, what string, err error) {
	t.Helper()
	if !errors.Is(err, client.ErrSessionEnded) || !strings.Contains(err.Error(), "may have held the lock") ||
		strings.Contains(err.Error(), client.ErrSessionEnded.Error()) {
		t.Errorf("%s returned %v", what, err)
	}
}

// rewrite puts the keys of all waiters again, which detaches them from their sessions.
func (c *contender) rewrite() {
	for row, err := range c.lockKeys(printer + "/line/") {
		must(c.t, err)
		c.overwrite(string(row.Key), row.Value)
	}
}

func TestALossNamesItsCause(t *testing.T) {
	t.Parallel()
	for cause, damage := range map[string]func(*contender){
		"its key was deleted":     func(c *contender) { c.deletePrefix(printer + "/line/") },
		"its key was overwritten": (*contender).rewrite,
		`/line" was deleted`:      (*contender).deleteTicketKey,
		`/line" was overwritten`:  func(c *contender) { c.overwriteTicketKey("tea") },
	} {
		forLocksAndElections(t, "/"+cause, func(t *testing.T, c *contender) {
			h := c.hold(printer)
			damage(c)
			before := c.Txn(t.Context(), h.Check)
			time.Sleep(keepAliveInterval)
			for _, err := range []error{before, h.Err(), c.Txn(t.Context(), h.Check)} {
				if wantLost(t, "the holder", err); !strings.Contains(fmt.Sprint(err), cause) {
					t.Errorf("the error is %v", err)
				}
			}
		})
	}
}

// release ends a hold in the usual way.
func release(ctx context.Context, h holder) error {
	if held, ok := h.(*recipes.Held); ok {
		return held.Unlock(ctx)
	}
	return h.(*recipes.Leadership).Resign(ctx)
}

func TestAReleaseReportsALoss(t *testing.T) {
	t.Parallel()
	for cause, damage := range map[string]func(*contender){
		"deleted":     func(c *contender) { c.deletePrefix(printer + "/line/") },
		"overwritten": (*contender).rewrite,
		"ended": func(c *contender) {
			_, err := c.EndSession(c.t.Context(), c.ID())
			must(c.t, err)
		},
	} {
		for _, noticedAfter := range []time.Duration{0, sessionTTL} {
			forLocksAndElections(t, fmt.Sprint("/", cause, noticedAfter), func(t *testing.T, c *contender) {
				h := c.hold(printer)
				damage(c)
				time.Sleep(noticedAfter)
				for range 2 {
					if err := release(t.Context(), h); !errors.Is(err, client.ErrSessionEnded) {
						t.Errorf("the release returned %v", err)
					}
				}
			})
		}
	}
	forLocksAndElections(t, "/no loss", func(t *testing.T, c *contender) {
		h := c.hold(printer)
		must(t, c.End(t.Context()))
		must(t, release(t.Context(), h))
	})
}

func TestALockAndAnElectionRefuseEachOthersNames(t *testing.T) {
	t.Parallel()
	forLocksAndElections(t, "", func(t *testing.T, c *contender) {
		h := c.hold(printer)
		_, leaderErr := recipes.NewElection(c.Client, []byte(printer)).Leader(t.Context())
		_, err := (&contender{c.process, c.server, !c.elects}).acquire(printer)
		if !errors.Is(err, client.ErrInvalid) || errors.Is(leaderErr, client.ErrInvalid) == c.elects {
			t.Errorf("the other kind returned %v, and Leader %v", err, leaderErr)
		}
		must(t, c.Txn(t.Context(), h.Check))
	})
}

func TestCheckNamesAMistakeOfItsCaller(t *testing.T) {
	t.Parallel()
	p := start(t, clienttest.Start(t, 1))
	old := p.Begin(t.Context())
	defer old.Rollback()
	_, err := old.GetAll([]byte("any"))
	must(t, err)
	held := p.take()
	early := held.Check(old.Tx)
	must(t, held.Unlock(t.Context()))
	late := p.Txn(t.Context(), held.Check)
	for want, err := range map[string]error{"older than the lock": early, "was released": late} {
		if !errors.Is(err, client.ErrSessionEnded) || !strings.Contains(err.Error(), want) {
			t.Errorf("Check returned %v, want %q", err, want)
		}
	}
}

func TestAnOverwrittenKeyDoesNotOutliveItsWaiter(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*contender){
		"loss":    func(*contender) { time.Sleep(keepAliveInterval) },
		"session": func(c *contender) { must(c.t, c.End(c.t.Context())) },
	} {
		forLocksAndElections(t, "/"+name, func(t *testing.T, c *contender) {
			c.hold(printer)
			result := c.wait()
			c.rewrite()
			end(c)
			for row := range c.lockKeys(printer + "/line/") {
				t.Fatalf("%q remains", row.Key)
			}
			if err := <-result; !errors.Is(err, client.ErrSessionEnded) {
				t.Errorf("the waiter returned %v", err)
			}
		})
	}
}

func TestALossDoesNotCloseTheChannelOfAReleasedLock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newContender(t, false)
		released := c.take()
		done := released.Done()
		must(t, released.Unlock(t.Context()))
		lost := c.take()
		c.deletePrefix(printer + "/")
		<-lost.Done()
		if isDone(done) || released.Err() != nil {
			t.Errorf("the released lock is done, with the error %v", released.Err())
		}
	})
}

func TestASessionRetainsOnlyTheChannelsInUse(t *testing.T) {
	t.Parallel()
	p := start(t, clienttest.Start(t, 1))
	release := func() <-chan struct{} {
		held := p.take()
		defer func() { must(t, held.Unlock(t.Context())) }()
		return held.Done()
	}
	unused := weak.Make((*byte)(reflect.ValueOf(release()).UnsafePointer()))
	done := release()
	for deadline := time.Now().Add(time.Minute); unused.Value() != nil; runtime.GC() {
		if time.Now().After(deadline) {
			t.Fatal("the session retains the channel of a released lock")
		}
	}
	if must(t, p.End(t.Context())); !isDone(done) {
		t.Error("a channel in use was not closed with the session")
	}
}

func TestAHolderLearnsThatItsKeysWereChanged(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func(*contender) (next holder){
		"prefix":      func(c *contender) holder { c.deletePrefix(printer + "/"); return nil },
		"own key":     func(c *contender) holder { c.deletePrefix(printer + "/line/"); return nil },
		"ticket key":  func(c *contender) holder { c.deleteTicketKey(); return nil },
		"foreign":     func(c *contender) holder { c.overwriteTicketKey("tea"); return nil },
		"old tickets": func(c *contender) holder { c.overwriteTicketKey("1 1"); return nil },
		"prefix, taken again": func(c *contender) holder {
			c.deletePrefix(printer + "/")
			return c.hold(printer)
		},
		"ticket key, taken again": func(c *contender) holder {
			c.deleteTicketKey()
			return c.hold(printer)
		},
	} {
		forLocksAndElections(t, "/"+name, func(t *testing.T, c *contender) {
			h, others := c.hold(printer), []holder{c.hold("other")}
			done := h.Done()
			if next := damage(c); next != nil {
				others = append(others, next)
			}
			wantLost(t, "Check", c.Txn(t.Context(), h.Check))
			time.Sleep(keepAliveInterval)
			if !isDone(done) || !isDone(h.Done()) {
				t.Error("the holder was not notified")
			}
			wantLost(t, "Err", h.Err())
			for _, other := range others {
				must(t, errors.Join(other.Err(), c.Txn(t.Context(), other.Check)))
				if isDone(other.Done()) {
					t.Error("another holder of the session was notified")
				}
			}
		})
	}
}

func TestAWaiterLearnsThatItsKeysWereChanged(t *testing.T) {
	t.Parallel()
	forLocksAndElections(t, "/own key", func(t *testing.T, c *contender) {
		c.hold(printer)
		result := c.wait()
		last := c.lockKeys(printer, client.Reverse(), client.WithLimit(1))
		for row, err := range last {
			must(t, err)
			c.deletePrefix(string(row.Key))
		}
		select {
		case err := <-result:
			wantLost(t, "the waiter", err)
		case <-time.After(keepAliveInterval):
			t.Error("the waiter was not notified")
		}
	})
	// The newcomer has not seen the waiter, which must not take over from its predecessor.
	forLocksAndElections(t, "/ticket key", func(t *testing.T, c *contender) {
		first, err := c.NewSession(t.Context(), sessionTTL)
		must(t, err)
		(&contender{&process{t, c.Client, first, nil}, c.server, c.elects}).hold(printer)
		result := c.wait()
		c.deleteTicketKey()
		c.hold(printer)
		must(t, first.End(t.Context()))
		wantLost(t, "the waiter", <-result)
	})
}

func TestCheckConflictsWithANewHolderButNotWithANewWaiter(t *testing.T) {
	t.Parallel()
	forLocksAndElections(t, "", func(t *testing.T, c *contender) {
		h := c.hold(printer)
		commitAfter := func(event func()) error {
			tx := c.Begin(t.Context())
			must(t, h.Check(tx.Tx))
			tx.Put([]byte("guarded"), nil)
			event()
			return tx.Commit()
		}
		must(t, commitAfter(func() { c.wait() }))
		err := commitAfter(func() { c.deleteTicketKey(); c.hold(printer) })
		if !errors.Is(err, client.ErrConflict) {
			t.Errorf("the commit of the former holder returned %v", err)
		}
	})
}

func TestAHolderWhoseSessionWasEndedIsNotDoneBeforeItsSession(t *testing.T) {
	t.Parallel()
	forLocksAndElections(t, "", func(t *testing.T, c *contender) {
		h := c.hold(printer)
		_, err := c.EndSession(t.Context(), c.ID())
		must(t, err)
		<-h.Done()
		if err := c.Session.Err(); err == nil || !errors.Is(h.Err(), err) {
			t.Errorf("the session reports %v, and the holder %v", err, h.Err())
		}
	})
}

func TestAFailedReadIsNotALoss(t *testing.T) {
	t.Parallel()
	forLocksAndElections(t, "", func(t *testing.T, c *contender) {
		h := c.hold(printer)
		c.server.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			return map[bool]clienttest.Fate{true: clienttest.Refuse}[r.Verb == kv.VerbGet]
		})
		time.Sleep(3 * sessionTTL)
		must(t, h.Err())
		c.server.Fates(nil)
		c.deleteTicketKey()
		<-h.Done()
		wantLost(t, "Err", h.Err())
	})
}

func TestAReleasedLockIsNotReadAndIsDoneOnlyWithItsSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newContender(t, false)
		channels := map[<-chan struct{}]bool{}
		for range 10 {
			held := c.take()
			channels[held.Done()] = true
			must(t, held.Unlock(t.Context()))
		}
		var reads atomic.Int64
		c.server.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			reads.Add(map[bool]int64{true: 1}[r.Verb == kv.VerbGet])
			return clienttest.Serve
		})
		time.Sleep(sessionTTL)
		if n := reads.Load(); n > 0 {
			t.Errorf("%d reads followed the release", n)
		}
		for done := range channels {
			channels[done] = isDone(done)
		}
		must(t, c.End(t.Context()))
		for done, before := range channels {
			if got := fmt.Sprint(before, isDone(done)); got != "false true" {
				t.Errorf("before and after the session's end, Done is closed: %s", got)
			}
		}
	})
}

// A full prefix accepts only deletions.
func TestAWaiterWithALostResponseLeavesByDeletingOnly(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a := start(t, s)
	ctx, cancel := context.WithCancel(t.Context())
	var once sync.Once
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		fate := clienttest.Serve
		if r.Verb == kv.VerbCommit {
			once.Do(func() { fate = clienttest.CutAfter; cancel() })
		}
		return fate
	})
	election := recipes.NewElection(a.Client, []byte(printer))
	if _, err := election.Campaign(ctx, a.Session, nil); !errors.Is(err, client.ErrUnknownOutcome) {
		t.Fatalf("after a lost response the error is %v", err)
	}
	awaitWaiters(t, a.Client, 0)
	r, err := a.Get(t.Context(), []byte(printer+"/line"))
	must(t, err)
	if _, err := a.Get(t.Context(), []byte(printer+"/line"), client.AtVersion(r.Version-1)); err == nil {
		t.Error("the waiter has rewritten the ticket key")
	}
}
