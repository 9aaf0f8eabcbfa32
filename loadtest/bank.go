package loadtest

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"
)

// The bank workload transfers money between accounts and continuously checks the total. The key
// prefix includes the number of accounts, and no run deletes or resets an account, so concurrent
// runs do not interfere and a violation remains visible.

const (
	openingBalance = 1000
	maxTransfer    = 10

	// An audit reads all accounts and waits for their locks, which slows the transfers down. The
	// pause after one is auditPause times its duration, within these limits.
	auditPause                   = 50
	minAuditPause, maxAuditPause = 20 * time.Millisecond, 2 * time.Second
)

// ErrWrongData means that the store violated a consistency guarantee.
var ErrWrongData = errors.New("wrong data")

// BankResult summarizes the audits of the bank workload.
type BankResult struct {
	Accounts int   `json:"accounts"`
	Hot      int   `json:"hot"`
	Total    int64 `json:"total"` // the invariant sum of all balances
	// Snapshots counts the successful audits, including the final one.
	Snapshots      int64            `json:"snapshots"`
	SnapshotMillis float64          `json:"snapshot_mean_ms"`
	SnapshotErrors map[string]int64 `json:"snapshot_errors,omitempty"`
	Wrong          string           `json:"wrong,omitempty"` // the violation, if any
}

// bank holds the accounts of a run.
type bank struct {
	store      Transactor
	timeout    time.Duration
	keys       keyspace
	start, end []byte
	result     BankResult // owned by the auditing goroutine
	took       time.Duration

	audits sync.WaitGroup
	stop   context.CancelFunc
	fail   context.CancelCauseFunc // ends the run
}

// BankPrefix returns the key prefix for the given number of accounts, for use with SplitKeys.
func BankPrefix(prefix string, accounts int) string {
	return fmt.Sprintf("%s%d/", prefix, accounts)
}

// openBank creates the accounts that do not exist yet.
func openBank(ctx context.Context, c *Config, s Store) (*bank, error) {
	store, ok := s.(Transactor)
	if !ok {
		return nil, errors.New("the store does not support transactions")
	}
	prefix := BankPrefix(c.KeyPrefix, c.Txns.Accounts)
	b := &bank{
		store: store, timeout: c.Timeout, keys: keyspace{prefix: prefix},
		start: []byte(prefix), end: []byte(prefix[:len(prefix)-1] + "0"), // '0' follows '/'
		result: BankResult{
			Accounts: c.Txns.Accounts, Hot: c.Txns.Hot,
			Total: openingBalance * int64(c.Txns.Accounts),
		},
	}
	there := 0
	err := b.call(ctx, func(ctx context.Context) error {
		there = 0
		return store.Snapshot(ctx, b.start, b.end, func(key, _ []byte) {
			if b.keys.matches(key) {
				there++
			}
		})
	})
	for i := 0; err == nil && there < c.Txns.Accounts && i < c.Txns.Accounts; i += maxTxnKeys {
		var keys [][]byte
		for k := i; k < min(i+maxTxnKeys, c.Txns.Accounts); k++ {
			keys = append(keys, b.keys.append(nil, uint64(k)))
		}
		err = b.call(ctx, func(ctx context.Context) error {
			return store.Transact(ctx, keys, opening)
		})
	}
	if err != nil {
		return nil, fmt.Errorf("create accounts: %w", err)
	}
	return b, nil
}

// opening is a Transact callback that gives each missing account its opening balance and leaves
// existing accounts unchanged.
func opening(values [][]byte) ([][]byte, error) {
	writes := make([][]byte, len(values))
	for i, v := range values {
		if v == nil {
			writes[i] = strconv.AppendInt(nil, openingBalance, 10)
		}
	}
	return writes, nil
}

func (b *bank) call(ctx context.Context, f func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, b.timeout)
	defer cancel()
	return f(ctx)
}

// startAudits audits the accounts repeatedly until close is called. The returned context is
// cancelled on a violation.
func (b *bank) startAudits(ctx context.Context) context.Context {
	ctx, b.fail = context.WithCancelCause(ctx)
	looks, stop := context.WithCancel(ctx)
	b.stop = stop
	b.audits.Go(func() {
		for looks.Err() == nil {
			began := time.Now()
			if err := b.audit(looks); err != nil && looks.Err() == nil {
				count(&b.result.SnapshotErrors, b.store.ErrorKind(err), 1)
			}
			select {
			case <-looks.Done():
			case <-time.After(min(max(auditPause*time.Since(began), minAuditPause), maxAuditPause)):
			}
		}
	})
	return ctx
}

// close runs a final audit after all transfers have ended. run is the context from startAudits. The
// error is either an ErrWrongData or a failure to read the accounts.
func (b *bank) close(run context.Context) (*BankResult, error) {
	b.stop()
	b.audits.Wait()
	err := context.Cause(run)
	if !errors.Is(err, ErrWrongData) {
		if err = b.audit(context.WithoutCancel(run)); errors.Is(context.Cause(run), ErrWrongData) {
			err = context.Cause(run)
		}
	}
	b.fail(nil)
	switch {
	case errors.Is(err, ErrWrongData):
		b.result.Wrong = err.Error()
	case err != nil:
		count(&b.result.SnapshotErrors, b.store.ErrorKind(err), 1)
		err = fmt.Errorf("final check of the accounts failed: %w", err)
	}
	if b.result.Snapshots > 0 {
		b.result.SnapshotMillis = millis(b.took) / float64(b.result.Snapshots)
	}
	return &b.result, err
}

// audit checks one snapshot of all accounts. On a violation it ends the run with an error that also
// states whether a second snapshot is inconsistent. This distinguishes lost money, which shows in
// every later snapshot, from a snapshot that captured only half of a transfer.
func (b *bank) audit(ctx context.Context) error {
	began := time.Now()
	wrong, err := b.sum(ctx)
	switch {
	case err != nil:
		return err
	case wrong == nil:
		b.result.Snapshots++
		b.took += time.Since(began)
		return nil
	}
	later := "a second snapshot could not be read"
	if again, err := b.sum(ctx); again != nil {
		later = "a second snapshot is also inconsistent: " + strings.TrimPrefix(again.Error(), ErrWrongData.Error()+": ")
	} else if err == nil {
		later = "a second snapshot is consistent"
	}
	b.fail(fmt.Errorf("%w (found in a snapshot of the keys from %q to %q; %s)", wrong, b.start, b.end,
		later))
	return wrong
}

// sum reads the accounts once and returns any violation.
func (b *bank) sum(ctx context.Context) (wrong, err error) {
	sum, accounts := int64(0), 0
	err = b.call(ctx, func(ctx context.Context) error {
		return b.store.Snapshot(ctx, b.start, b.end, func(key, value []byte) {
			if !b.keys.matches(key) {
				return // not an account; the probe command writes such keys
			}
			balance, err := balanceOf(key, value)
			if err != nil && wrong == nil {
				wrong = err
			}
			sum += balance
			accounts++
		})
	})
	switch {
	case err != nil:
		return nil, err
	case wrong != nil:
	case accounts != b.result.Accounts:
		wrong = fmt.Errorf("%w: found %d accounts, expected %d", ErrWrongData, accounts,
			b.result.Accounts)
	case sum != b.result.Total:
		wrong = fmt.Errorf("%w: the accounts hold %d instead of %d", ErrWrongData, sum, b.result.Total)
	}
	return wrong, nil
}

// balanceOf parses an account's balance, which must not be negative.
func balanceOf(key, value []byte) (int64, error) {
	balance, err := strconv.ParseInt(string(value), 10, 64)
	if err != nil || balance < 0 {
		return balance, fmt.Errorf("%w: account %q holds %q", ErrWrongData, key, value)
	}
	return balance, nil
}

// transfer moves money between two accounts. The amount is capped at the source's balance.
func (w *worker) transfer(ctx context.Context, o *outcome) error {
	t := &w.config.Txns
	from := w.random.IntN(t.Accounts)
	if t.Hot > 0 && w.random.IntN(2) == 0 {
		from = w.random.IntN(t.Hot)
	}
	to := w.random.IntN(t.Accounts - 1)
	if to >= from {
		to++
	}
	if w.random.IntN(2) == 0 { // keeps the hot accounts from draining
		from, to = to, from
	}
	amount := 1 + w.random.Int64N(maxTransfer)
	b := w.bank
	keys := [][]byte{b.keys.append(nil, uint64(from)), b.keys.append(nil, uint64(to))}
	err := w.transact(ctx, o, keys, func(values [][]byte) ([][]byte, error) {
		less, err := balanceOf(keys[0], values[0])
		if err != nil {
			return nil, err
		}
		more, err := balanceOf(keys[1], values[1])
		if err != nil {
			return nil, err
		}
		moved := min(amount, less)
		if moved == 0 {
			return make([][]byte, len(values)), nil
		}
		return [][]byte{
			strconv.AppendInt(nil, less-moved, 10), strconv.AppendInt(nil, more+moved, 10),
		}, nil
	})
	if errors.Is(err, ErrWrongData) {
		b.fail(err)
	}
	return err
}
