package recipes_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const jobs = "jobs/"

// open returns a new client of the in-memory cluster, one per simulated process.
func open(t *testing.T, s *clienttest.Server) *client.Client {
	t.Helper()
	c, err := client.Open(t.Context(), s.Endpoints())
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// A request that bypassed the transaction could block on the transaction's own reservation.
func TestPutInUsesOnlyItsTransaction(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	closed := open(t, s)
	q := recipes.NewQueue(closed, []byte(jobs))
	must(t, closed.Close())
	must(t, open(t, s).Txn(t.Context(), func(tx *client.Tx) error {
		return q.PutIn(t.Context(), tx, []byte("a"))
	}))
	if item, err := queue(t, s).Take(t.Context()); string(item) != "a" {
		t.Errorf("took %q, %v", item, err)
	}
}

func queue(t *testing.T, s *clienttest.Server) *recipes.Queue {
	t.Helper()
	return recipes.NewQueue(open(t, s), []byte(jobs))
}

// numbered returns a producer's items with numbers in [from, to).
func numbered(producer string, from, to int) (items [][]byte) {
	for i := from; i < to; i++ {
		items = append(items, []byte(producer+" "+strconv.Itoa(i)))
	}
	return items
}

func TestAnItemIsTakenOnceAndInOrder(t *testing.T) {
	t.Parallel()
	const producers, takers, each = 4, 3, 40
	s := clienttest.Start(t, 3)
	s.Split(jobs + "item/0000000000000000050")
	var producing, taking sync.WaitGroup
	for p := range producers {
		q := queue(t, s)
		producing.Go(func() {
			for _, item := range numbered(strconv.Itoa(p), 0, each) {
				if err := q.Put(t.Context(), item); err != nil {
					t.Error(err)
				}
			}
		})
	}
	var mu sync.Mutex
	seen := make(map[string]int)
	for range takers {
		q := queue(t, s)
		taking.Go(func() {
			newest := make(map[string]int) // by producer
			for {
				item, err := q.Take(t.Context())
				if err != nil {
					t.Error(err)
					return
				}
				if len(item) == 0 {
					return
				}
				var p string
				var n int
				if _, err := fmt.Sscan(string(item), &p, &n); err != nil {
					t.Error(err)
				}
				if n < newest[p] {
					t.Errorf("a consumer got %s after %d", item, newest[p])
				}
				newest[p] = n
				mu.Lock()
				seen[string(item)]++
				mu.Unlock()
			}
		})
	}
	producing.Wait()
	must(t, queue(t, s).Put(t.Context(), make([][]byte, takers)...)) // empty items stop the consumers
	taking.Wait()
	if len(seen) != producers*each {
		t.Errorf("%d items were taken, want %d", len(seen), producers*each)
	}
	for item, times := range seen {
		if times != 1 {
			t.Errorf("%s was taken %d times", item, times)
		}
	}
}

func TestATakeWaitsUntilItsContextEnds(t *testing.T) {
	t.Parallel()
	q := queue(t, clienttest.Start(t, 1))
	ctx, cancel := context.WithCancel(t.Context())
	errs := make(chan error)
	for range 2 { // the second waits for the first
		go func() {
			_, err := q.Take(ctx)
			errs <- err
		}()
	}
	cancel()
	for range 2 {
		if err := <-errs; !errors.Is(err, context.Canceled) {
			t.Errorf("a cancelled Take returned %v", err)
		}
	}
}

// Taking a job and storing its result are atomic, so a failure in between leaves the job queued.
func TestAnItemStaysIfItsTransactionFails(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	c, q, done := open(t, s), queue(t, s), recipes.NewQueue(open(t, s), []byte("done/"))
	must(t, q.Put(t.Context(), numbered("a", 0, 3)...))
	work := func(outcome error) error {
		return c.Txn(t.Context(), func(tx *client.Tx) error {
			items, err := q.TakeIn(tx, 2)
			if err != nil {
				return err
			}
			return errors.Join(done.PutIn(t.Context(), tx, items...), outcome)
		})
	}
	broken := errors.New("the printer is on fire")
	if err := work(broken); !errors.Is(err, broken) {
		t.Fatalf("the transaction returned %v", err)
	}
	must(t, work(nil))
	for _, of := range []struct {
		q    *recipes.Queue
		want [][]byte
	}{{q, numbered("a", 2, 3)}, {done, numbered("a", 0, 2)}} {
		got, err := of.q.TakeUpTo(t.Context(), 9)
		must(t, err)
		if !slices.EqualFunc(got, of.want, slices.Equal) {
			t.Errorf("got %q, want %q", got, of.want)
		}
	}
}

// pass sends enough items through a queue to raise its floor several times.
func pass(t *testing.T, q *recipes.Queue) {
	t.Helper()
	const items = 3000
	must(t, q.Put(t.Context(), numbered("b", 0, items)...))
	for taken := 0; taken < items; {
		got, err := q.TakeUpTo(t.Context(), items)
		must(t, err)
		taken += len(got)
	}
}

func TestConsumersSkipFewTombstones(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	c, q := open(t, s), queue(t, s)
	for range 3 {
		_, err := c.Add(t.Context(), []byte(jobs+"next"), 3000) // as a retried Put skips numbers
		must(t, err)
		pass(t, q)
	}
	number := func(name string) int {
		r, err := c.Get(t.Context(), []byte(jobs+name))
		must(t, err)
		n, err := strconv.Atoi(string(r.Value))
		must(t, err)
		return n
	}
	if floor, last := number("floor"), number("next"); floor < last-1024 || floor > last+1 {
		t.Fatalf("after item %d the floor is %d", last, floor)
	}
}

// A producer allocates its number before thousands of others, and commits after their items have
// been taken.
func TestSlowProducersItemIsNotSkipped(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	c, q := open(t, s), queue(t, s)
	runs := 0
	must(t, c.Txn(t.Context(), func(tx *client.Tx) error {
		if err := q.PutIn(t.Context(), tx, []byte("late")); err != nil {
			return err
		}
		if runs++; runs == 1 {
			pass(t, queue(t, s))
		}
		return nil
	}))
	must(t, c.Txn(t.Context(), func(tx *client.Tx) error {
		items, err := q.TakeIn(tx, 9)
		if err == nil && (len(items) != 1 || string(items[0]) != "late") {
			t.Errorf("after %d runs the queue has %q", runs, items)
		}
		return err
	}))
}

func TestQueueErrors(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	c, q := open(t, s), queue(t, s)
	if _, err := q.TakeUpTo(t.Context(), 0); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("taking zero items returned %v", err)
	}
	must(t, q.Put(t.Context()))
	if _, err := c.Get(t.Context(), []byte(jobs+"next")); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("putting zero items wrote a key: %v", err)
	}
	for _, key := range []string{"item/first", "floor"} {
		_, err := c.Put(t.Context(), []byte(jobs+key), []byte("mine"))
		must(t, err)
		if _, err := q.Take(t.Context()); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("Take with a foreign %s key returned %v", key, err)
		}
	}
}

// Callers cannot safely retry after ErrUnknownOutcome, so Put must not return it if only the
// allocation of item numbers is in doubt.
func TestAPutThatLosesItsNumbersIsKnownToHaveFailed(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb != kv.VerbAdd {
			return clienttest.Serve
		}
		cancel()
		return clienttest.LoseAnswer
	})
	err := queue(t, s).Put(ctx, []byte("item"))
	if !errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrUnknownOutcome) {
		t.Error(err)
	}
}

func TestPutInPutsNothingAfterItsContextHasEnded(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	c, q := open(t, s), queue(t, s)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	must(t, c.Txn(t.Context(), func(tx *client.Tx) error {
		if err := q.PutIn(ended, tx, []byte("stale token")); !errors.Is(err, context.Canceled) {
			t.Errorf("PutIn: %v", err)
		}
		return q.PutIn(t.Context(), tx, []byte("in time"))
	}))
	if item, err := q.Take(t.Context()); string(item) != "in time" {
		t.Errorf("the first item is %q: %v", item, err)
	}
}
