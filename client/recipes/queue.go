package recipes

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strconv"

	"github.com/flotilla-kv/flotilla/client"
)

// Queue is a FIFO queue for any number of producers and consumers. It is safe for concurrent use,
// and owns all keys with its prefix:
//
//	PREFIXnext                       the number of the newest item
//	PREFIXitem/0000000000000000042   an item
//	PREFIXfloor                      a lower bound for all current and future items
//
// Scans have to skip deleted keys until they are garbage collected, so consumers start at the floor
// and raise it periodically. A slow producer cannot insert below the floor, because its transaction
// reads the floor and retries with a new number if it has changed. The floor stays while the
// prefix or a disk is full, so that consumers can free space.
type Queue struct {
	c           *client.Client
	next, floor []byte
	items       []byte
	turn        chan struct{} // semaphore that serializes Take and TakeUpTo calls
}

// oneTake is the capacity of Queue.turn: a Queue runs only one Take or TakeUpTo call at a time.
const oneTake = 1

const (
	floorStep = 1024    // items taken between updates of the floor
	takeItems = 1024    // maximum items removed per call
	takeBytes = 4 << 20 // a call stops removing items once their total size reaches this
)

// NewQueue returns the queue with the given key prefix, which is created on first use.
func NewQueue(c *client.Client, prefix []byte) *Queue {
	key := func(name string) []byte { return append(bytes.Clone(prefix), name...) }
	return &Queue{
		c: c, next: key("next"), floor: key("floor"), items: key("item/"),
		turn: make(chan struct{}, oneTake),
	}
}

func (q *Queue) item(number int64) []byte {
	return fmt.Appendf(bytes.Clone(q.items), "%019d", number)
}

// end returns the end of the span of all items.
func (q *Queue) end() []byte {
	end := bytes.Clone(q.items)
	end[len(end)-1]++
	return end
}

// Put atomically appends items to the queue, in order.
func (q *Queue) Put(ctx context.Context, items ...[]byte) error {
	// Hide cancellation from PutIn and let Txn report it, because Txn's error states that nothing
	// was written.
	endless := context.WithoutCancel(ctx)
	return q.c.Txn(ctx, func(tx *client.Tx) error { return q.PutIn(endless, tx, items...) })
}

// PutIn is like [Queue.Put] within a transaction: the items appear when it commits. If ctx has
// ended by the time the items are numbered, PutIn adds nothing and returns the context's error. As
// with every read in tx, the transaction's context limits how long it waits for nodes.
func (q *Queue) PutIn(ctx context.Context, tx *client.Tx, items ...[]byte) error {
	if len(items) == 0 {
		return nil
	}
	// Read the floor first. The counter never lags behind the floor, so the new numbers cannot be
	// below it.
	if _, err := q.lowest(tx); err != nil {
		return err
	}
	last, err := tx.Sequence(q.next, int64(len(items)))
	if err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	for i, item := range items {
		tx.Put(q.item(last-int64(len(items)-1-i)), item)
	}
	return nil
}

// Take removes and returns the first item, waiting for one until ctx ends.
//
// Delivery is at most once: the item may be lost if the process dies after Take returns, or if the
// error is [client.ErrUnknownOutcome]. To never lose an item, use [Queue.TakeIn] in the transaction
// that stores the result of processing it.
func (q *Queue) Take(ctx context.Context) ([]byte, error) {
	items, err := q.TakeUpTo(ctx, 1)
	if err != nil {
		return nil, err
	}
	return items[0], nil
}

// TakeUpTo is like [Queue.Take], but returns up to n items, which is faster. It waits only for the
// first item.
func (q *Queue) TakeUpTo(ctx context.Context, n int) ([][]byte, error) {
	// Serialize calls within this process, since concurrent ones would only conflict with each
	// other.
	select {
	case q.turn <- struct{}{}:
		defer func() { <-q.turn }()
	case <-ctx.Done():
		return nil, &client.Error{Verb: "take", Kind: client.ErrUnavailable, Cause: ctx.Err(),
			Detail: "still queued behind earlier Take calls that are waiting for an item"}
	}
	for {
		var items [][]byte
		var last *client.Tx
		err := q.c.Txn(ctx, func(tx *client.Tx) (err error) {
			last = tx
			items, err = q.TakeIn(tx, n)
			return err
		})
		if err != nil {
			return nil, err
		}
		if len(items) > 0 {
			return items, nil
		}
		if err := q.wait(ctx, last.Version()); err != nil {
			return nil, err
		}
	}
}

// wait blocks until an item is added after the given version.
func (q *Queue) wait(ctx context.Context, after client.Version) error {
	for batch, err := range q.c.Watch(ctx, q.items, q.end(), client.AfterVersion(after)) {
		if errors.Is(err, client.ErrTooOld) {
			return nil // the changes are gone, so the caller checks again
		}
		if err != nil {
			return err
		}
		for _, e := range batch.Events {
			if !e.Deleted {
				return nil
			}
		}
	}
	return nil
}

// TakeIn removes up to n items within a transaction. They stay in the queue unless it commits.
// TakeIn does not wait: it returns no items if the queue is empty. It returns at most 1024 items,
// and stops once they total 4 MiB.
func (q *Queue) TakeIn(tx *client.Tx, n int) ([][]byte, error) {
	if n < 1 {
		return nil, &client.Error{Verb: "take", Kind: client.ErrInvalid,
			Detail: fmt.Sprintf("requested %d items: the count must be at least 1", n)}
	}
	floor, err := q.lowest(tx)
	if err != nil {
		return nil, err
	}
	var items [][]byte
	var last []byte
	size := 0
	scan := tx.Scan(q.item(floor), q.end(), client.WithLimit(min(n, takeItems)))
	for kv, err := range scan {
		if err != nil {
			return nil, err
		}
		last = kv.Key
		items = append(items, kv.Value)
		tx.Delete(kv.Key)
		if size += len(kv.Value); size >= takeBytes {
			break
		}
	}
	if len(items) == 0 {
		return nil, nil
	}
	taken, err := number(last, last[len(q.items):])
	if err != nil {
		return nil, err
	}
	if taken-floor >= floorStep {
		tx.PutIfSpace(q.floor, strconv.AppendInt(nil, taken+1, 10))
	}
	return items, nil
}

// lowest reads the queue's floor, a lower bound on the numbers of all its items.
func (q *Queue) lowest(tx *client.Tx) (int64, error) {
	r, err := tx.Get(q.floor)
	if errors.Is(err, client.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	return number(q.floor, r.Value)
}

// number parses a number that the queue stored in a key or value.
func number(key, text []byte) (int64, error) {
	n, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil || n < 0 {
		return 0, &client.Error{Verb: "queue", Key: key, Kind: client.ErrInvalid,
			Detail: fmt.Sprintf("expected a number, got %.40q: something other than this queue has written keys under its prefix", text)}
	}
	return n, nil
}
