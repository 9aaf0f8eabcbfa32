package server

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// runCounter counts the runs of a transaction, except those that a stalled machine causes.
// A reservation lasts at least a second, from before one run until before the next. If it lapses,
// one of the two intervals around that run was therefore at least half as long.
type runCounter struct {
	count int
	last  time.Time
}

func (a *runCounter) begin() {
	if a.last.IsZero() || time.Since(a.last) < time.Second/2 {
		a.count++
	}
	a.last = time.Now()
}

// A transaction that reads many hot keys still commits, although concurrent writes would invalidate
// each optimistic attempt.
func TestATransactionThatReadsHotKeysDoesNotStarve(t *testing.T) {
	t.Parallel()
	const keys = 60
	r := run(t, testConfig(t))
	c := r.open(t)
	key := func(i int) []byte { return fmt.Appendf(nil, "busy/%03d", i%keys) }
	for i := range keys {
		if _, err := c.Put(t.Context(), key(i), []byte("1")); err != nil {
			t.Fatal(err)
		}
	}
	ctx, stop := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	for w := range 4 {
		other := r.open(t)
		writers.Go(func() {
			for i := w; ctx.Err() == nil; i += 7 {
				_, _ = other.Put(ctx, key(i), []byte("1"))
			}
		})
	}
	defer writers.Wait()
	defer stop()
	for name, read := range map[string]func(*client.Tx) (int, error){
		"a scan": func(tx *client.Tx) (n int, err error) {
			for _, err := range tx.Scan([]byte("busy/"), []byte("busy0")) {
				if err != nil {
					return 0, err
				}
				n++
			}
			return n, nil
		},
		"single keys": func(tx *client.Tx) (int, error) {
			var all [][]byte
			for i := range keys {
				all = append(all, key(i))
			}
			rows, err := tx.GetAll(all...)
			return len(rows), err
		},
	} {
		var runs runCounter
		limited, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		err := c.Txn(limited, func(tx *client.Tx) error {
			runs.begin()
			n, err := read(tx)
			if err != nil {
				return err
			}
			ctxtime.Sleep(limited, 20*time.Millisecond) // application think time
			tx.Put([]byte("total"), strconv.AppendInt(nil, int64(n), 10))
			return nil
		})
		cancel()
		if err != nil || runs.count > 20 {
			t.Errorf("%s: %d runs, %v", name, runs.count, err)
		}
	}
}

// After a conflict, even a single-key transaction queues on the contended key, so that later ones
// cannot starve it.
func TestSingleKeyTransactionsQueueAfterConflict(t *testing.T) {
	t.Parallel()
	r := run(t, testConfig(t))
	if _, err := r.open(t).Put(t.Context(), []byte("k"), nil); err != nil {
		t.Fatal(err)
	}
	var all sync.WaitGroup
	limit := make([]int, 3)
	for i := range limit {
		c := r.open(t)
		all.Go(func() {
			for range 15 {
				var runs runCounter
				err := c.Txn(t.Context(), func(tx *client.Tx) error {
					runs.begin()
					if _, err := tx.Get([]byte("k")); err != nil {
						return err
					}
					ctxtime.Sleep(t.Context(), 10*time.Millisecond)
					tx.Put([]byte("k"), []byte("v"))
					return nil
				})
				if err != nil {
					t.Error(err)
				}
				limit[i] = max(limit[i], runs.count)
			}
		})
	}
	all.Wait()
	for i, runs := range limit {
		if runs > 8 {
			t.Errorf("a transaction of client %d ran %d times", i, runs)
		}
	}
}

// After many conflicts, a transaction reserves the whole span from its first key to its last, which
// includes the counter of the second queue.
func TestContendingTransactionsMoveEveryQueueItem(t *testing.T) {
	t.Parallel()
	c, ctx := run(t, testConfig(t)).open(t), t.Context()
	todo, done := recipes.NewQueue(c, []byte("todo/")), recipes.NewQueue(c, []byte("done/"))
	const workers, each = 4, 20
	if err := todo.Put(ctx, make([][]byte, workers*each)...); err != nil {
		t.Fatal(err)
	}
	move := func(tx *client.Tx) error {
		items, err := todo.TakeIn(tx, 1)
		if err != nil {
			return err
		}
		return done.PutIn(ctx, tx, items...)
	}
	var all sync.WaitGroup
	for range workers {
		all.Go(func() {
			for range each {
				if err := c.Txn(ctx, move); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	all.Wait()
	if items, err := done.TakeUpTo(ctx, 1000); len(items) != workers*each {
		t.Errorf("%d items were moved: %v", len(items), err)
	}
}

// Allocating from a sequence conflicts neither with other clients' allocations, even after a retry,
// nor with the transaction's own read of the counter.
func TestSequenceAllocationDoesNotConflict(t *testing.T) {
	t.Parallel()
	c, ctx := run(t, testConfig(t)).open(t), t.Context()
	counter, runs := []byte("counter"), 0
	err := c.Txn(ctx, func(tx *client.Tx) error {
		_, _ = tx.Get([]byte("x"))
		if runs++; runs == 1 {
			_, _ = c.Put(ctx, []byte("x"), nil)
		}
		tx.Put([]byte("y"), nil)
		_, err := tx.Sequence(counter, 1)
		if runs <= 2 {
			_, _ = c.Add(ctx, counter, 1) // another client
		}
		return err
	})
	if err != nil || runs != 2 {
		t.Errorf("%d runs: %v", runs, err)
	}
	var last int64
	err = c.Txn(ctx, func(tx *client.Tx) (err error) {
		for range tx.Scan(nil, nil) {
		}
		last, err = tx.Sequence(counter, 10)
		return err
	})
	if err != nil || last != 14 {
		t.Errorf("allocated up to %d: %v", last, err)
	}
}

// The rate limit applies to clients, and the error names the --user-rate flag. It does not apply to
// the node that cleans up a client's session.
func TestTheUserRateLimitDoesNotApplyToNodes(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.UserRate = 10
	r := run(t, cfg)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	c, other := r.open(t), r.open(t)
	s, err := c.NewSession(ctx, 5*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	var gets []client.Op
	err = c.Txn(ctx, func(tx *client.Tx) (err error) {
		for i := 0; i < 1000 && err == nil; i++ {
			key := fmt.Appendf(nil, "k%d", i)
			gets, err = append(gets, client.GetOp(key)), tx.PutDuring(s, key, nil)
		}
		return err
	})
	if err = errors.Join(err, c.Close()); err != nil {
		t.Fatal(err)
	}
	brief, stop := context.WithTimeout(ctx, 3*time.Second)
	defer stop()
	if got := fmt.Sprint(other.Batch(brief, gets[:100])); !strings.Contains(got, "--user-rate") {
		t.Errorf("too many gets: %.300s", got)
	}
	for ; err == nil; ctxtime.Sleep(ctx, 100*time.Millisecond) {
		_, err = other.Get(ctx, []byte("k7"))
	}
	if !errors.Is(err, client.ErrNotFound) {
		t.Errorf("the session's keys were not deleted: %v", err)
	}
}

func TestATransactionThatOutlivesItsSnapshotIsRetried(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.GCWindow = time.Second
	c := run(t, cfg).open(t)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	var all sync.WaitGroup
	defer all.Wait()
	for name, read := range map[string]func(tx *client.Tx) error{
		"get": func(tx *client.Tx) error {
			_, err := tx.Get([]byte("b"))
			return err
		},
		"get all": func(tx *client.Tx) error {
			_, err := tx.GetAll([]byte("b"), []byte("c"))
			return err
		},
	} {
		all.Go(func() {
			runs := 0
			err := c.Txn(ctx, func(tx *client.Tx) (err error) {
				_, _ = tx.Get([]byte("a"))
				later, _ := c.Put(ctx, []byte("later"), nil)
				for runs++; runs == 1 && !errors.Is(err, client.ErrTooOld) && ctx.Err() == nil; {
					_, _ = c.Put(ctx, []byte("b"), make([]byte, 64<<10)) // garbage
					ctxtime.Sleep(ctx, 50*time.Millisecond)
					_, err = c.Get(ctx, []byte("b"), client.AtVersion(later))
				}
				return read(tx)
			})
			if err != nil || runs < 2 {
				t.Errorf("%s: %d runs, %v", name, runs, err)
			}
		})
	}
}

// A client that has been idle for longer than the GC window must not use its last timestamp as the
// Floor of a write ID, because the node could then not tell whether the write is a retry.
func TestAShortWindowLeavesNoOutcomeUnknown(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.GCWindow = 4 * time.Second // long enough for any put
	r := run(t, cfg)
	busy := r.open(t)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	outlive := func() {
		later, err := busy.Put(ctx, []byte("later"), nil)
		if err != nil {
			t.Errorf("a put: %v", err)
			return
		}
		for !errors.Is(err, client.ErrTooOld) && ctx.Err() == nil {
			_, _ = busy.Put(ctx, []byte("garbage"), make([]byte, 64<<10))
			ctxtime.Sleep(ctx, 50*time.Millisecond)
			_, err = busy.Get(ctx, []byte("garbage"), client.AtVersion(later))
		}
	}
	var all sync.WaitGroup
	defer all.Wait()
	idle, slow := r.open(t), r.open(t)
	all.Go(func() {
		for range 2 {
			if _, err := idle.Put(ctx, []byte("seldom"), nil); err != nil {
				t.Errorf("a put after a pause: %v", err)
			}
			outlive()
		}
	})
	// The transaction reads nothing after the delay, so only its commit attempts detect that it is
	// too slow.
	runs := 0
	err := slow.Txn(ctx, func(tx *client.Tx) error {
		runs++
		for _, err := range tx.Scan([]byte("a"), []byte("b")) {
			return err
		}
		outlive()
		tx.Put([]byte("a"), nil)
		return nil
	})
	if runs != 3 || !errors.Is(err, client.ErrUnavailable) || !strings.Contains(err.Error(), "--gc-window") {
		t.Errorf("a slow transaction, after %d runs: %v", runs, err)
	}
}

// With the per-row overhead, this transaction's changes exceed one frame.
func TestTheLargestTransactionReachesAWatcherInOneBatch(t *testing.T) {
	if testing.Short() {
		t.Skip("too slow under the race detector")
	}
	c := run(t, testConfig(t)).open(t)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	before, err := c.Put(ctx, []byte("a"), nil)
	if err != nil {
		t.Fatal(err)
	}
	const keys, keyBytes = 32, 4
	err = c.Txn(ctx, func(tx *client.Tx) error {
		for i := range keys {
			tx.Put(fmt.Appendf(nil, "k%02d", i), make([]byte, client.MaxTxnBytes/keys-keyBytes))
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	for batch, err := range c.Watch(ctx, []byte("k"), []byte("l"), client.AfterVersion(before)) {
		if n := len(batch.Events); n == keys {
			return
		} else if n > 0 || err != nil {
			t.Fatalf("%d changes: %v", n, err)
		}
	}
}
