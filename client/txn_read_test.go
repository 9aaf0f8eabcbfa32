package client_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// readCluster has three ranges on three nodes, and records the requests that they get. It needs the
// fake clock: on a busy machine, the client would send some of them again.
type readCluster struct {
	t              testing.TB
	reader, writer *client.Client

	mu   sync.Mutex
	sent []kv.Request
}

func newReadCluster(t *testing.T, keys ...string) *readCluster {
	s := startFake(t, 3)
	for i, at := range []string{"m", "y"} {
		s.Split(at)
		s.Transfer(at, i+2)
	}
	c := &readCluster{t: t, reader: s.open(t), writer: s.open(t)}
	for _, key := range append(keys, "a", "m", "z") {
		c.put(key, key)
	}
	for range 2 { // so that the reader knows all leaders, and has their stamps
		if _, err := c.reader.GetAll(t.Context(), []byte("a"), []byte("m"), []byte("z")); err != nil {
			t.Fatal(err)
		}
	}
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.sent = append(c.sent, *r)
		return clienttest.Serve
	})
	return c
}

func (c *readCluster) put(key, value string) {
	if _, err := c.writer.Put(c.t.Context(), []byte(key), []byte(value)); err != nil {
		c.t.Fatal(err)
	}
}

// take returns the requests with a verb since the last call.
func (c *readCluster) take(v kv.Verb) (all []kv.Request) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.sent {
		if r.Verb == v {
			all = append(all, r)
		}
	}
	c.sent = nil
	return all
}

func TestGetAll(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReadCluster(t)
		c.put("empty", "")
		keys := [][]byte{[]byte("z"), []byte("empty"), []byte("a"), []byte("z")}
		for i := range 3 * kv.MaxNodeReadChecks {
			keys = append(keys, fmt.Append(nil, "missing", i))
		}
		got, err := c.reader.GetAll(t.Context(), keys...)
		if err != nil || len(got) != len(keys) {
			t.Fatalf("%d results: %v", len(got), err)
		}
		for i, r := range got {
			want, exists := map[string]string{"z": "z", "a": "a", "empty": ""}[string(keys[i])]
			if string(r.Value) != want || (r.Value != nil) != exists || (r.Version != 0) != exists {
				t.Fatalf("%s: %+v", keys[i], r)
			}
		}
		if got, err := c.reader.GetAll(t.Context()); err != nil || len(got) != 0 {
			t.Errorf("no keys: %v, %v", got, err)
		}
		if _, err := c.reader.GetAll(t.Context(), keys[0], nil); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("an empty key: %v", err)
		}
	})
}

func TestAQuietTransactionNeedsNoRefresh(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReadCluster(t)
		getAll := func(tx *client.Tx) error { _, err := tx.GetAll([]byte("a"), []byte("z")); return err }
		get := func(tx *client.Tx) error { _, err := tx.Get([]byte("m")); return err }
		scan := func(tx *client.Tx) (err error) {
			for _, scanErr := range tx.Scan([]byte("n"), nil) {
				err = errors.Join(err, scanErr)
			}
			return err
		}
		reads := []func(*client.Tx) error{getAll, get, scan, getAll, get}
		for i := range 3 {
			err := c.reader.Txn(t.Context(), func(tx *client.Tx) error {
				return errors.Join(reads[i](tx), reads[i+1](tx), reads[i+2](tx))
			})
			if n := len(c.take(kv.VerbRefresh)); err != nil || n > 0 {
				t.Errorf("beginning with read %d: %d refreshes, %v", i, n, err)
			}
		}
	})
}

// A quiet key was current when the transaction began, and a refreshed one is when it ends.
func checkRefreshOfAllKeys(t *testing.T) (err error) {
	synctest.Test(t, func(t *testing.T) { err = refreshAllKeys(t) })
	return err
}

func refreshAllKeys(t *testing.T) error {
	c := newReadCluster(t)
	c.put("z", "new") // the reader's stamp from that node is older
	again := false
	var refreshes []kv.Request // of the first attempt
	err := c.reader.Txn(t.Context(), func(tx *client.Tx) error {
		if again && refreshes == nil {
			refreshes = c.take(kv.VerbRefresh)
		}
		again = true
		_, first := tx.Get([]byte("a"))
		_, second := tx.Get([]byte("z"))
		return errors.Join(first, second)
	})
	if refreshes == nil {
		refreshes = c.take(kv.VerbRefresh)
	}
	if len(refreshes) != 2 {
		return errors.Join(err, fmt.Errorf("%d of 2 keys were refreshed", len(refreshes)))
	}
	return err
}

func TestATransactionRefreshesAllKeysOrNone(t *testing.T) {
	t.Parallel()
	if err := checkRefreshOfAllKeys(t); err != nil {
		t.Error(err)
	}
}

// A hold changes no key, and a caller of Begin may have no way to run its transaction again.
func TestAHoldIsNoConflict(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReadCluster(t)
		tx := c.writer.Begin(t.Context())
		if _, err := tx.GetAll([]byte("a"), []byte("z")); err != nil {
			t.Fatal(err)
		}
		tx.Put([]byte("a"), nil)
		tx.Put([]byte("z"), nil)
		z := kv.UserKey(nil, []byte("z"))
		r, err := friend.Of(c.reader).Env().Do(t.Context(), &kv.Request{
			Verb: kv.VerbReserve, Flags: kv.FlagBrief, Key: z, Checks: []kv.Check{{Key: z}},
			Ticket: 1, Age: 1,
		})
		if err = errors.Join(err, tx.Commit()); err != nil || r.Code != kv.CodeOK {
			t.Errorf("the hold got %v, and the commit %v", r.Code, err)
		}
	})
}

// restrictedEnv denies the spans that do not lie within one of the user's prefixes.
type restrictedEnv struct {
	plumbing.Env
	prefixes []kv.Check
}

func (e restrictedEnv) Do(ctx context.Context, r *kv.Request) (kv.Response, error) {
	if !core.Covers(e.prefixes, append([]kv.Check{{Key: r.Key, End: r.End}}, r.Checks...)) {
		return kv.Response{Code: kv.CodeDenied}, nil
	}
	return e.Env.Do(ctx, r)
}

// Each attempt reads keys that no earlier one has read, and they change before it reads them.
func TestAReadOnlyTransactionThatReadsNewKeysEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, permitted := range [][]string{{""}, {"a", "b/", "n/", "z/"}} {
			c, runs := newReadCluster(t), 0
			env := restrictedEnv{Env: friend.Of(c.reader).Env()}
			for _, prefix := range permitted {
				start := kv.UserKey(nil, []byte(prefix))
				env.prefixes = append(env.prefixes, kv.Check{Key: start, End: client.PrefixEnd(start)})
			}
			runner := friend.Static[client.Client]().NewTxnRunner(env, 1)
			err := runner.Txn(t.Context(), func(tx *client.Tx) error {
				if runs++; runs > 3 {
					t.Fatalf("with the prefixes %q, the third attempt has failed", permitted)
				}
				_, err := tx.Get([]byte("a"))
				for _, prefix := range []string{"b/", "n/", "z/"} {
					key := fmt.Sprint(prefix, runs)
					c.put(key, "")
					_, getErr := tx.GetAll([]byte(key))
					err = errors.Join(err, getErr)
				}
				return err
			})
			if err != nil || runs != 3 {
				t.Errorf("with the prefixes %q: %d runs, %v", permitted, runs, err)
			}
		}
	})
}

func TestATransactionsScanFetchesWhatItReturns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const n = 40
		var keys []string
		for i := range 2 * n {
			keys = append(keys, fmt.Sprintf("k%03d", i))
		}
		for _, reverse := range []bool{false, true} {
			c, options := newReadCluster(t, keys...), []client.ScanOption{client.WithLimit(1)}
			if reverse {
				options = append(options, client.Reverse())
			}
			err := c.reader.Txn(t.Context(), func(tx *client.Tx) error {
				for i := range n { // it deletes the first row, and writes one that it never reaches
					want := keys[map[bool]int{false: i, true: 2*n - 1 - i}[reverse]]
					for row, err := range tx.Scan([]byte("k"), []byte("l"), options...) {
						if err != nil || string(row.Key) != want {
							return fmt.Errorf("got %q, want %q: %w", row.Key, want, err)
						}
						tx.Delete(row.Key)
					}
					tx.Put(fmt.Append(nil, keys[n-1], "/", i), nil)
				}
				return nil
			})
			rows, scans := 0, c.take(kv.VerbScan)
			for _, r := range scans {
				rows += int(r.Limit)
			}
			if err != nil || len(scans) != n || rows > 2*n {
				t.Errorf("reverse %v: %d requests for %d rows: %v", reverse, len(scans), rows, err)
			}
		}
	})
}

func TestATransactionsPagesShrinkIfItsLoopsStopEarly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReadCluster(t)
		for range 5 {
			err := c.reader.Txn(t.Context(), func(tx *client.Tx) error {
				for _, err := range tx.Scan(nil, []byte("b")) {
					return err
				}
				return nil
			})
			if err != nil {
				t.Fatal(err)
			}
		}
		scans := c.take(kv.VerbScan)
		first, last := scans[0].PageBytes(), scans[len(scans)-1].PageBytes()
		if first > 8<<10 || last > 1<<10 {
			t.Errorf("the first page has %d bytes, and the last %d", first, last)
		}
	})
}
