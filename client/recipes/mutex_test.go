package recipes_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const printer = "locks/printer"

// process simulates a separate process that takes locks.
type process struct {
	t *testing.T
	*client.Client
	*client.Session
	lock *recipes.Mutex
}

func start(t *testing.T, s *clienttest.Server) *process {
	t.Helper()
	c := open(t, s)
	session, err := c.NewSession(t.Context(), time.Minute)
	must(t, err)
	return &process{t, c, session, recipes.NewMutex(c, []byte(printer))}
}

// take acquires the lock.
func (p *process) take() *recipes.Held {
	p.t.Helper()
	held, err := p.lock.Lock(p.t.Context(), p.Session)
	must(p.t, err)
	return held
}

// enqueue starts a Lock call, and returns once it is the nth waiter.
func (p *process) enqueue(ctx context.Context, n int) <-chan error {
	p.t.Helper()
	errs := make(chan error, 1)
	go func() {
		held, err := p.lock.Lock(ctx, p.Session)
		if err == nil {
			err = held.Unlock(p.t.Context())
		}
		errs <- err
	}()
	awaitWaiters(p.t, p.Client, n)
	return errs
}

// awaitWaiters blocks until the queue has n entries.
func awaitWaiters(t *testing.T, c *client.Client, n int) {
	t.Helper()
	start, end := []byte(printer+"/line/"), []byte(printer+"/line/9999999999999999999")
	for b, err := range c.Watch(t.Context(), start, end) {
		must(t, err)
		count := 0
		for _, err := range c.Scan(t.Context(), start, end, client.AtVersion(b.Version)) {
			must(t, err)
			count++
		}
		if count == n {
			return
		}
	}
}

func TestMutualExclusion(t *testing.T) {
	t.Parallel()
	const programs, threads, times = 3, 4, 5
	s := clienttest.Start(t, 3)
	s.Split(printer + "/line/00000000000000000")
	s.Split(printer + "/line/0000000000000000020")
	var all sync.WaitGroup
	var newest, holders int64 // protected by the lock, so the race detector catches two holders
	for range programs {
		p := start(t, s)
		for range threads {
			all.Go(func() {
				for range times {
					held, err := p.lock.Lock(t.Context(), p.Session)
					if err != nil {
						t.Error(err)
						return
					}
					if held.Token() <= newest {
						t.Errorf("token %d came after %d", held.Token(), newest)
					}
					newest, holders = held.Token(), holders+1
					if err := held.Unlock(t.Context()); err != nil {
						t.Error(err)
					}
				}
			})
		}
	}
	all.Wait()
	if want := int64(programs * threads * times); holders != want {
		t.Errorf("the lock was held %d times, want %d", holders, want)
	}
}

func TestLockIsFIFO(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	first := start(t, s)
	held := first.take()
	order := make(chan int64, 5)
	var all sync.WaitGroup
	for i := range int64(cap(order)) {
		p := start(t, s)
		all.Go(func() {
			held, err := p.lock.Lock(t.Context(), p.Session)
			if err != nil {
				t.Error(err)
				return
			}
			order <- i
			if err := held.Unlock(t.Context()); err != nil {
				t.Error(err)
			}
		})
		awaitWaiters(t, first.Client, int(i)+2)
	}
	must(t, held.Unlock(t.Context()))
	all.Wait()
	for want := range int64(cap(order)) {
		if got := <-order; got != want {
			t.Errorf("waiter %d got the lock, want %d", got, want)
		}
	}
}

func TestCancelledWaiterBlocksNobody(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a, b, c := start(t, s), start(t, s), start(t, s)
	held := a.take()
	ctx, cancel := context.WithCancel(t.Context())
	second := b.enqueue(ctx, 2)
	third := c.enqueue(t.Context(), 3)
	cancel()
	if err := <-second; !errors.Is(err, context.Canceled) {
		t.Errorf("a cancelled Lock returned %v", err)
	}
	awaitWaiters(t, a.Client, 2)
	must(t, held.Unlock(t.Context()))
	must(t, <-third)
	awaitWaiters(t, a.Client, 0)
}

func TestLockIsReleasedWithItsSession(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	dies, waits, next := start(t, s), start(t, s), start(t, s)
	held := dies.take()
	second := waits.enqueue(t.Context(), 2)
	third := next.enqueue(t.Context(), 3)
	must(t, waits.End(t.Context()))
	if err := <-second; !errors.Is(err, client.ErrSessionEnded) {
		t.Errorf("a waiter whose session ended got %v", err)
	}
	check := func() error { return next.Txn(t.Context(), held.Check) }
	must(t, check())
	_, err := next.EndSession(t.Context(), dies.ID())
	must(t, err)
	must(t, <-third)
	if err := check(); !errors.Is(err, client.ErrSessionEnded) {
		t.Errorf("a transaction under a lost lock returned %v", err)
	}
	must(t, dies.End(t.Context()))
	<-held.Done()
	if _, err := dies.lock.Lock(t.Context(), dies.Session); !errors.Is(err, client.ErrSessionEnded) {
		t.Errorf("Lock with an ended session returned %v", err)
	}
}

func TestTryLockDoesNotWait(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a, b := start(t, s), start(t, s)
	held := a.take()
	first := held.Token()
	_, err := b.lock.TryLock(t.Context(), b.Session)
	if !errors.Is(err, client.ErrConflict) ||
		!strings.Contains(err.Error(), fmt.Sprint("with token ", first)) {
		t.Errorf("TryLock on a held lock returned %v", err)
	}
	must(t, held.Unlock(t.Context()))
	must(t, held.Unlock(t.Context()))
	held, err = b.lock.TryLock(t.Context(), b.Session)
	must(t, err)
	if held.Token() <= first {
		t.Errorf("token %d came after %d", held.Token(), first)
	}
}

// The response to a commit is lost, and the caller cancels before it can be retried.
func TestLostResponseLeavesNoLockBehind(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a, b := start(t, s), start(t, s)
	held := a.take()
	for _, unlocks := range []bool{false, true} {
		ctx, cancel := context.WithCancel(t.Context())
		var once sync.Once
		s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			fate := clienttest.Serve
			if r.Verb == kv.VerbCommit || r.Verb == kv.VerbDecide {
				once.Do(func() { fate = clienttest.CutAfter; cancel() })
			}
			return fate
		})
		var err error
		if unlocks {
			err = held.Unlock(ctx)
		} else {
			_, err = a.lock.Lock(ctx, a.Session)
		}
		if !errors.Is(err, client.ErrUnknownOutcome) || !errors.Is(err, context.Canceled) {
			t.Errorf("after a lost response (unlock: %v) the error is %v", unlocks, err)
		}
	}
	must(t, b.take().Unlock(t.Context()))
	awaitWaiters(t, b.Client, 0)
}

// A Lock call has an unknown outcome but did not commit, so another process gets the lock.
func TestUncommittedLockDoesNotMarkTheQueueEmpty(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a, b := start(t, s), start(t, s)
	ctx, cancel := context.WithCancel(t.Context())
	var once sync.Once
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		fate := clienttest.Serve
		if r.Verb == kv.VerbCommit {
			once.Do(func() { fate = clienttest.CutBefore; cancel() })
		}
		return fate
	})
	if _, err := a.lock.Lock(ctx, a.Session); !errors.Is(err, client.ErrUnknownOutcome) {
		t.Fatalf("after a lost request the error is %v", err)
	}
	b.take()
	for range 50 { // while the first process cleans up
		if _, err := a.lock.TryLock(t.Context(), a.Session); !errors.Is(err, client.ErrConflict) {
			t.Fatalf("TryLock on a held lock returned %v", err)
		}
	}
}

// The lock's keys are deleted while it is free.
func TestLockResetsAfterItsKeysAreDeleted(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a, b := start(t, s), start(t, s)
	for range 3 {
		must(t, a.take().Unlock(t.Context()))
	}
	_, err := b.DeleteRange(t.Context(), []byte(printer), []byte(printer+"0"))
	must(t, err)
	b.take()
	if _, err := a.lock.TryLock(t.Context(), a.Session); !errors.Is(err, client.ErrConflict) {
		t.Errorf("TryLock on a held lock returned %v", err)
	}
}

// An uncontended lock costs two transactions: one that reads two keys, and one that reads one.
// The clock is fake, because the client tries a parallel commit from time to time.
func TestAFreeLockIsCheap(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testFreeLock)
}

// pipeListener is an in-memory listener with a host:port address.
type pipeListener struct{ *bufconn.Listener }

func (pipeListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }

// startWithFakeClock starts a cluster and a client for a test under synctest.
func startWithFakeClock(t *testing.T) (*clienttest.Server, *client.Client) {
	pipe := pipeListener{bufconn.Listen(1 << 16)}
	s, err := friend.Static[clienttest.Server]().New(1,
		func(string) (net.Listener, error) { return pipe, nil })
	must(t, err)
	t.Cleanup(s.Close)
	c, err := client.Open(t.Context(), s.Endpoints(), client.WithDialOptions(grpc.WithContextDialer(
		func(ctx context.Context, _ string) (net.Conn, error) { return pipe.DialContext(ctx) })))
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return s, c
}

func testFreeLock(t *testing.T) {
	s, c := startWithFakeClock(t)
	session, err := c.NewSession(t.Context(), time.Minute)
	must(t, err)
	p := &process{t, c, session, recipes.NewMutex(c, []byte(printer))}
	must(t, p.take().Unlock(t.Context()))
	var mu sync.Mutex
	asked := make(map[kv.Verb]int)
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		mu.Lock()
		defer mu.Unlock()
		asked[r.Verb]++
		return clienttest.Serve
	})
	wantCost := func(call string, gets int) {
		t.Helper()
		mu.Lock()
		defer mu.Unlock()
		if asked[kv.VerbGet] != gets || asked[kv.VerbCommit] != 1 ||
			asked[kv.VerbScan]+asked[kv.VerbRefresh] > 0 {
			t.Fatalf("%s cost %v, want %d gets and one commit", call, asked, gets)
		}
		clear(asked)
	}
	for range 3 {
		held := p.take()
		wantCost("Lock", 2)
		must(t, held.Unlock(t.Context()))
		wantCost("Unlock", 1)
	}
}

func TestRemovedWaitersAreScannedOnce(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	a, b := start(t, s), start(t, s)
	for range 50 {
		held := a.take()
		next := b.enqueue(t.Context(), 2)
		must(t, held.Unlock(t.Context()))
		must(t, <-next)
	}
	c := start(t, s)
	held := c.take()
	r, err := c.Get(t.Context(), []byte(printer+"/line"))
	must(t, err)
	if got := string(r.Value); !strings.HasPrefix(got, fmt.Sprint(held.Token(), held.Token())) {
		t.Errorf("after 100 locks, the next one leaves %q", got)
	}
}

func TestLockNamesMayBePrefixesOfEachOther(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	p := start(t, s)
	for _, name := range []string{"a", "a/", "a/line", "a/line/0", "ab", "b", "", "\x00", "a\xff"} {
		m := recipes.NewMutex(p.Client, []byte(name))
		var last int64
		for round := range 2 {
			held, err := m.TryLock(t.Context(), p.Session)
			if err != nil {
				t.Fatalf("%q: %v", name, err)
			}
			if held.Token() <= last {
				t.Errorf("%q: token %d came after %d", name, held.Token(), last)
			}
			if last = held.Token(); round == 0 {
				must(t, held.Unlock(t.Context()))
			}
		}
	}
}

func TestLockReportsForeignKeys(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	p := start(t, s)
	for _, key := range []string{"/line", "/line/0000000000000000001x"} {
		name := fmt.Sprintf("lock%d", len(key))
		_, err := p.Client.Put(t.Context(), []byte(name+"/line"), []byte("7 1"))
		must(t, err)
		_, err = p.Client.Put(t.Context(), []byte(name+key), []byte("mine"))
		must(t, err)
		_, err = recipes.NewMutex(p.Client, []byte(name)).Lock(t.Context(), p.Session)
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("Lock with a foreign %s key returned %v", key, err)
		}
	}
}
