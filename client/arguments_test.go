package client_test

import (
	"errors"
	"fmt"
	"iter"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func errorOf[T any](_ T, err error) error { return err }

func firstError[T any](all iter.Seq2[T, error]) error {
	for _, err := range all {
		return err
	}
	return nil
}

func TestACallThatCannotHonorAnOptionFails(t *testing.T) {
	t.Parallel()
	c, ctx, k := open(t, clienttest.Start(t, 1)), t.Context(), []byte("k")
	v := must[client.Version](t)(c.Put(ctx, k, nil))
	txn := func(f func(tx *client.Tx)) error {
		return c.Txn(ctx, func(tx *client.Tx) error { f(tx); return nil })
	}
	scanInTxn := func(o client.ScanOption) error {
		return c.Txn(ctx, func(tx *client.Tx) error { return firstError(tx.Scan(nil, nil, o)) })
	}
	never, both := client.ExpiresAt(time.Time{}), []client.CompareOption{client.IfAbsent(), client.IfExists()}
	for name, err := range map[string]error{
		"get at 0":                 errorOf(c.Get(ctx, k, client.AtVersion(0))),
		"get at the zero time":     errorOf(c.Get(ctx, k, client.AtTime(time.Time{}))),
		"scan at 0":                firstError(c.Scan(ctx, nil, nil, client.AtVersion(0))),
		"watch after 0":            firstError(c.WatchKey(ctx, k, client.AfterVersion(0))),
		"watch after nothing":      firstError(c.WatchKey(ctx, k, client.After(""))),
		"watch after a version":    firstError(c.WatchKey(ctx, k, client.After(client.Position(fmt.Sprint(v))))),
		"Tx.Scan at a version":     scanInTxn(client.AtVersion(v)),
		"Tx.Scan at 0":             scanInTxn(client.AtVersion(0)),
		"Tx.Scan at a time":        scanInTxn(client.AtTime(v.Time())),
		"stale Tx.Scan":            scanInTxn(client.Stale(time.Second)),
		"TTL of 0":                 errorOf(c.PutWith(ctx, k, nil, client.TTL(0))),
		"put until the zero time":  errorOf(c.PutWith(ctx, k, nil, never)),
		"add until the zero time":  errorOf(c.AddWith(ctx, k, 1, never)),
		"SetTTL to the zero time":  errorOf(c.SetTTL(ctx, k, never)),
		"Tx until the zero time":   txn(func(tx *client.Tx) { tx.PutWith(k, nil, never) }),
		"no session":               txn(func(tx *client.Tx) { _ = tx.PutDuring(nil, k, nil) }),
		"put, two conditions":      errorOf(c.PutWith(ctx, k, nil, both...)),
		"cas, two conditions":      errorOf(c.CompareAndSwap(ctx, k, nil, nil, both...)),
		"deletion, two conditions": errorOf(c.Atomic(ctx, []client.Op{client.DeleteOp(k, both...)})),
	} {
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, err)
		}
	}
	r := must[client.Result](t)(c.Get(ctx, k))
	if r.Version != v {
		t.Error("a call that failed has written the key")
	}
	must[client.Version](t)(c.PutWith(ctx, k, nil, client.CopyExpiry(r.Expires)))
}

func TestAWriteAfterTheCommitIsNotLostInSilence(t *testing.T) {
	t.Parallel()
	c, ctx, k := open(t, clienttest.Start(t, 1)), t.Context(), []byte("k")
	s := must[*client.Session](t)(c.NewSession(ctx, time.Minute))
	for _, result := range []error{nil, errors.New("failed")} {
		var kept *client.Tx
		_ = c.Txn(ctx, func(tx *client.Tx) error { kept = tx; return result })
		for i, write := range []func(){
			func() { kept.Put(k, nil) }, func() { kept.PutWith(k, nil, client.TTL(time.Hour)) },
			func() { kept.PutIfSpace(k, nil) }, func() { kept.Delete(k) }, func() { kept.Add(k, 1) },
			func() { kept.Detach(s, k) },
		} {
			panicked := func() (p bool) {
				defer func() { p = recover() != nil }()
				write()
				return
			}()
			if panicked != (result == nil) {
				t.Errorf("write %d after the result %v: panicked: %v", i, result, panicked)
			}
		}
		for i, err := range []error{
			kept.PutDuring(s, k, nil), kept.SetTTL(k), errorOf(kept.DeletePrefix(k)),
			errorOf(kept.DeleteRange(nil, nil)), errorOf(kept.Sequence(k, 1)),
		} {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("call %d after the result %v: %v", i, result, err)
			}
		}
	}
}

func TestAWatchContinuesFromEachKindOfPosition(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	c, ctx, k := open(t, s), t.Context(), []byte("k")
	var scanned, viewed, watched client.Position
	check(firstError(c.ScanPrefix(ctx, k, client.ReportPosition(&scanned))))
	check(c.View(ctx, func(r client.Reader) error {
		_, err := r.GetAll(k)
		viewed = r.Position()
		return err
	}))
	for batch, err := range c.WatchKey(ctx, k) {
		watched = must[client.Batch](t)(batch, err).Position
		if want := fmt.Sprintf("%s-%016x", c.ClusterID(), uint64(batch.Version)); string(watched) != want {
			t.Errorf("the position is %q, but other clients expect %q", watched, want)
		}
		break
	}
	v := must[client.Version](t)(c.Put(ctx, k, nil))
	for _, p := range []client.Position{scanned, viewed, watched} {
		for batch, err := range open(t, s).WatchKey(ctx, k, client.After(p)) {
			if events := must[client.Batch](t)(batch, err).Events; len(events) > 0 {
				if events[0].Version != v {
					t.Errorf("after %s: %+v", p, events)
				}
				break
			}
		}
		for bad, want := range map[client.Position]error{
			"1" + p[1:]: client.ErrTooOld, p[:len(p)-1]: client.ErrInvalid, p + "\n": client.ErrInvalid,
			p[:17] + "0000000000000000": client.ErrInvalid, p[:32] + "g": client.ErrInvalid,
		} {
			if err := firstError(c.WatchKey(ctx, k, client.After(bad))); !errors.Is(err, want) {
				t.Errorf("after %q: got %v, want %v", bad, err, want)
			}
		}
	}
}

// A node of the previous release would adopt the version.
func TestAWatchWaitsUntilTheClockReachesItsVersion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, k := startFake(t, 1).open(t), []byte("k")
		future := must[client.Version](t)(c.Put(t.Context(), k, nil)) + 4000<<18
		err := firstError(c.WatchKey(t.Context(), k, client.AfterVersion(future)))
		if err != nil || time.Now().Before(future.Time()) {
			t.Errorf("the watch began %v early: %v", time.Until(future.Time()), err)
		}
	})
}

func TestABatchKeepsTheOrderOfEachKey(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	c, k := open(t, s), []byte("k")
	refused := false
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate { // so that later operations could overtake it
		if string(r.Value) == "1" && !refused {
			refused = true
			return clienttest.Refuse
		}
		return clienttest.Serve
	})
	results := c.Batch(t.Context(), []client.Op{
		client.PutOp(k, []byte("1")), client.GetOp(k), client.PutOp([]byte("other"), nil), client.GetOp(k),
		client.DeleteOp(k), client.PutOp(k, []byte("2"), client.IfAbsent()), client.GetOp(k),
	})
	got := ""
	for _, r := range results {
		got += string(must[[]byte](t)(r.Value, r.Err))
	}
	if got != "112" {
		t.Errorf("the gets returned %q", got)
	}
}
