package client_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A new client has no cached ranges, leaders or clock stamp.
func TestATransactionMayBeTheFirstRequest(t *testing.T) {
	t.Parallel()
	put := func(tx *client.Tx, keys ...string) error {
		for _, key := range keys {
			tx.Put([]byte(key), nil)
		}
		return nil
	}
	get := func(tx *client.Tx, key string) error {
		if _, err := tx.Get([]byte(key)); !errors.Is(err, client.ErrNotFound) {
			return errors.Join(err, errors.New("found a key that was never written"))
		}
		return nil
	}
	for name, do := range map[string]func(tx *client.Tx) error{
		"writes in one range":    func(tx *client.Tx) error { return put(tx, "a", "b") },
		"writes in two ranges":   func(tx *client.Tx) error { return put(tx, "a", "z") },
		"writes in three ranges": func(tx *client.Tx) error { return put(tx, "a", "b", "n", "z") },
		"reads what it writes": func(tx *client.Tx) error {
			return errors.Join(get(tx, "a"), put(tx, "a", "z"))
		},
		"reads in another range": func(tx *client.Tx) error {
			return errors.Join(get(tx, "n"), put(tx, "a", "z"))
		},
		"writes before it reads": func(tx *client.Tx) error {
			return errors.Join(put(tx, "a", "z"), get(tx, "n"))
		},
		"deletes": func(tx *client.Tx) error {
			tx.Delete([]byte("a"))
			tx.Delete([]byte("z"))
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := clienttest.Start(t, 3)
			s.Split("m")
			s.Split("t")
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			if err := open(t, s).Txn(ctx, do); err != nil {
				t.Error(err)
			}
		})
	}
}

// A client that commits and then closes must not leave locks for others to wait on.
func TestCloseLeavesNoLocks(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	s.Split("m")
	s.Split("t")
	left := map[string]bool{} // guarded by the server's mutex
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		switch {
		case r.Verb == kv.VerbLock:
			left[fmt.Sprint(r.Identity.Sequence, r.Ops[0].Key)] = true
		case r.Verb == kv.VerbDecide, r.Verb == kv.VerbResolve && r.Flags&kv.FlagDone == 0:
			delete(left, fmt.Sprint(r.Identity.Sequence, r.Key))
		}
		return clienttest.Serve
	})
	c := open(t, s)
	for range 20 {
		if err := c.Txn(t.Context(), func(tx *client.Tx) error {
			tx.Put([]byte("a"), nil)
			tx.Put([]byte("n"), nil)
			tx.Put([]byte("z"), nil)
			return nil
		}); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Close(); err != nil {
		t.Error(err)
	}
	s.Fates(nil)
	if len(left) > 0 {
		t.Errorf("%d requests have left locks", len(left))
	}
}

// Scanned rows are validated even if the loop is still open when the function returns.
func TestAScanThatIsLeftOpenIsCheckedAtTheCommit(t *testing.T) {
	t.Parallel()
	ctx, c, done := example()
	defer done()
	if _, err := c.Put(ctx, []byte("k"), []byte("old")); err != nil {
		t.Fatal(err)
	}
	err := c.Txn(ctx, func(tx *client.Tx) error {
		next, stop := iter.Pull2(tx.Scan([]byte("k"), []byte("l")))
		t.Cleanup(stop)
		row, err, _ := next()
		if string(row.Value) == "old" {
			_, err = c.Put(ctx, []byte("k"), []byte("new"))
		}
		tx.Put([]byte("copy"), row.Value)
		return err
	})
	if r, _ := c.Get(ctx, []byte("copy")); err != nil || string(r.Value) != "new" {
		t.Errorf("the copy is %q: %v", r.Value, err)
	}
}

func TestGetAfterPutInIfHasItsVersion(t *testing.T) {
	t.Parallel()
	ctx, c, done := example()
	defer done()
	k := []byte("k")
	got, err := c.If().Then(client.GetOp(k), client.PutOp(k, nil), client.GetOp(k)).Run(ctx)
	if err != nil || got.Results[0].Version != 0 || got.Results[2].Version != got.Version {
		t.Errorf("%+v: %v", got, err)
	}
}

func TestTxnFailsIfItKeepsOutlastingItsSnapshot(t *testing.T) {
	t.Parallel()
	ctx, c, done := example()
	defer done()
	runs := 0
	err := c.Txn(ctx, func(tx *client.Tx) error {
		if runs++; runs < 10 {
			tx.Outlive()
		}
		_, _ = tx.Get([]byte("k")) // it must not commit, even though it ignores the error
		tx.Put([]byte("k"), nil)
		return nil
	})
	if !errors.Is(err, client.ErrUnavailable) || !strings.Contains(err.Error(), "--gc-window") {
		t.Errorf("after %d runs: %v", runs, err)
	}
}

// The stream breaks before or after the batch is applied, and its range splits before the retry.
func TestACommitThatIsLostWhileItsRangeSplitsAppliesOnce(t *testing.T) {
	t.Parallel()
	for lost, want := range map[clienttest.Fate]int{clienttest.CutBefore: 2, clienttest.CutAfter: 1} {
		s := clienttest.Start(t, 1)
		var sent, split atomic.Bool
		var splitter sync.WaitGroup
		s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			switch {
			case r.Verb != kv.VerbAtomic || split.Load():
				return clienttest.Serve
			case sent.Swap(true):
				return clienttest.Refuse
			}
			splitter.Go(func() {
				s.Split("m")
				split.Store(true)
			})
			return lost
		})
		runs := 0
		err := open(t, s).Txn(t.Context(), func(tx *client.Tx) error {
			runs++
			tx.Put([]byte("a"), nil)
			tx.Put([]byte("z"), nil)
			return nil
		})
		if splitter.Wait(); err != nil || runs != want {
			t.Errorf("%d runs, want %d: %v", runs, want, err)
		}
	}
}

func TestReadsWithoutARetrySeeFinishedWrites(t *testing.T) {
	t.Parallel()
	s, ctx := clienttest.Start(t, 1), t.Context()
	reader, writer, a, b := open(t, s), open(t, s), []byte("a"), []byte("b")
	put := func(c *client.Client) client.Version {
		v, err := c.Put(ctx, a, nil)
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
	put(reader)
	want := put(writer)
	explicit := reader.Begin(ctx)
	got, err := explicit.GetAll(a, b)
	explicit.Put(b, nil)
	if err := errors.Join(err, explicit.Commit()); err != nil || got[0].Version != want {
		t.Errorf("Begin: got %v, %v, want version %v", got, err, want)
	}
	want = put(writer)
	err = reader.Txn(ctx, func(tx *client.Tx) (err error) {
		got, err = tx.NoConflict().GetAll(a, b)
		return err
	})
	if err != nil || got[0].Version != want {
		t.Errorf("NoConflict: got %v, %v, want version %v", got, err, want)
	}
}
