package server

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"weak"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// twoRanges returns a node whose keys are split at "m", and a client that knows both ranges.
func twoRanges(t *testing.T) (*testNode, *client.Client) {
	t.Helper()
	n := startCluster(t, 1, stableLeases)[0]
	c := openClient(t, n)
	noErrors(t, c.Admin(t.Context(), func(ctx context.Context, a adminpb.AdminClient) error {
		_, err := a.SplitRange(ctx, &adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte("m"))})
		return err
	}))
	noErrors(t, putMany(t.Context(), c, 2, nil))
	return n, c
}

// answered returns how many requests of a verb the node has answered successfully.
func answered(t *testing.T, n *testNode, verb kv.Verb) (count int) {
	t.Helper()
	page := expectMetricLines(t, "http://"+n.n.s.httpLn.Addr().String()+"/metrics")
	_, rest, _ := strings.Cut(page, fmt.Sprintf("flotilla_requests_total{code=\"ok\",verb=%q} ", verb))
	_, _ = fmt.Sscan(rest, &count) // the line is missing before the first request
	return count
}

// manyKey alternates between the two ranges.
func manyKey(i int) []byte { return fmt.Appendf(nil, "%c/%06d", "az"[i%2], i) }

func putMany(ctx context.Context, c *client.Client, n int, value []byte) error {
	return c.Txn(ctx, func(tx *client.Tx) error {
		for i := range n {
			tx.Put(manyKey(i), value)
		}
		return nil
	})
}

func TestTransactionsAtAndPastTheirLimits(t *testing.T) {
	t.Parallel()
	_, c := twoRanges(t)
	ctx := t.Context()
	if err := putMany(ctx, c, client.MaxTxnWrites+1, []byte("too many")); !errors.Is(err, client.ErrTooLarge) ||
		!strings.Contains(err.Error(), fmt.Sprint(client.MaxTxnWrites)) {
		t.Errorf("one key too many: %v", err)
	}
	noErrors(t, putMany(ctx, c, client.MaxTxnWrites, []byte("v")))
	keys := make([][]byte, client.MaxTxnReads+1)
	for i := range keys {
		keys[i] = manyKey(i)
	}
	for writes, want := range map[bool]error{false: nil, true: client.ErrTooLarge} {
		err := c.Txn(ctx, func(tx *client.Tx) error {
			all, err := tx.GetAll(keys...)
			if err == nil && (string(all[len(keys)-2].Value) != "v" || all[len(keys)-1].Value != nil) {
				t.Errorf("the last keys are %+v", all[len(keys)-2:])
			}
			if writes {
				tx.Put([]byte("k"), nil)
			}
			return err
		})
		if !errors.Is(err, want) {
			t.Errorf("reading %d keys, with a write %v: %v, want %v", len(keys), writes, err, want)
		}
	}
	_, err := c.Put(ctx, []byte("one more"), nil)
	noErrors(t, err)
	err = c.Txn(ctx, func(tx *client.Tx) error {
		_, _ = tx.DeleteRange(client.FromStart(), client.ToEnd()) // ignoring the error commits no part
		return nil
	})
	if _, gone := c.Get(ctx, manyKey(0)); !errors.Is(err, client.ErrTooLarge) || gone != nil {
		t.Errorf("deleting one key too many: %v; its first key: %v", err, gone)
	}
}

func TestValidationSendsOneRequestPerRange(t *testing.T) {
	t.Parallel()
	n, c := twoRanges(t)
	keys := make([][]byte, 300)
	for i := range keys {
		keys[i] = manyKey(i)
	}
	before := answered(t, n, kv.VerbRefresh)
	noErrors(t, c.Txn(t.Context(), func(tx *client.Tx) error {
		_, err := tx.GetAll(keys...)
		tx.Put([]byte("a/other"), nil) // without writes, quiet reads would need no validation
		tx.Put([]byte("z/other"), nil)
		return err
	}))
	if sent := answered(t, n, kv.VerbRefresh) - before; sent != 2 {
		t.Errorf("validating keys in two ranges took %v requests", sent)
	}
}

func TestTransactionsThatShareOnlyReadsNeverRetry(t *testing.T) {
	t.Parallel()
	_, c := twoRanges(t)
	const clients, each = 16, 20
	var attempts atomic.Int32
	var group sync.WaitGroup
	for i := range clients {
		group.Go(func() {
			for j := range each {
				err := c.Txn(t.Context(), func(tx *client.Tx) error {
					attempts.Add(1)
					tx.Put(fmt.Appendf(nil, "a/row/%d/%d", i, j), nil)
					tx.Put(fmt.Appendf(nil, "z/index/%d/%d", i, j), nil)
					_, err := tx.Get(manyKey(j))
					return ignoreNotFound(err)
				})
				if err != nil {
					t.Error(err)
				}
			}
		})
	}
	if group.Wait(); attempts.Load() != clients*each {
		t.Errorf("%d transactions took %d attempts", clients*each, attempts.Load())
	}
}

func ignoreNotFound(err error) error {
	if errors.Is(err, client.ErrNotFound) {
		return nil
	}
	return err
}

// Each attempt finds a new index entry, which points to a row in another range.
func TestALookupThroughAChangingIndexStopsRetrying(t *testing.T) {
	t.Parallel()
	_, c := twoRanges(t)
	rows := 0
	insert := func() error {
		rows++
		row := fmt.Appendf(nil, "z/row/%x", uint32(rows)*0x9e3779b9|1<<31)
		return c.Txn(t.Context(), func(tx *client.Tx) error {
			tx.Put(row, nil)
			tx.Put(fmt.Appendf(nil, "a/index/%06d", rows), row)
			return nil
		})
	}
	noErrors(t, insert())
	attempts := 0
	noErrors(t, c.Txn(t.Context(), func(tx *client.Tx) error {
		attempts++
		for e, err := range tx.Scan([]byte("a/index/"), []byte("a/index0"), client.Reverse(), client.WithLimit(1)) {
			if err == nil {
				_, err = tx.Get(e.Value)
			}
			noErrors(t, err)
		}
		return insert()
	}))
	if attempts > 3 {
		t.Errorf("the lookup took %d attempts, want at most 3", attempts)
	}
}

// Pages start small, and a row that is kept does not keep its neighbours in memory.
func TestAScanCostsWhatItsLoopConsumes(t *testing.T) {
	t.Parallel()
	n, c := twoRanges(t)
	const rows, size = 2000, 1000
	noErrors(t, putMany(t.Context(), c, rows, make([]byte, size)))
	before := answered(t, n, kv.VerbScan)
	var kept client.KeyValue
	var others []weak.Pointer[byte]
	for row, err := range c.Scan(t.Context(), []byte("a"), []byte("b")) {
		noErrors(t, err)
		if kept.Key == nil {
			kept = row
		}
		others = append(others, weak.Make(&row.Value[0]))
	}
	if pages := answered(t, n, kv.VerbScan) - before; pages != 3 || len(others) != rows/2 {
		t.Errorf("%d rows of %d bytes came in %v pages, want 64 KiB, 256 KiB and the rest", len(others), size, pages)
	}
	runtime.GC()
	if others[10].Value() != nil {
		t.Error("keeping the first row kept the eleventh in memory")
	}
	runtime.KeepAlive(kept)
}
