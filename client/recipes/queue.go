package recipes

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// Queue is a job queue for any number of producers and consumers. Producers add items with
// [Queue.Put], or for a later time with [Queue.Schedule]. Consumers have two ways to receive them,
// which they may mix:
//
//   - [Queue.Work] and [Queue.Claim] hide an item for a time, as a [Job]. Any number of jobs run at
//     once, outside a transaction. A job returns if it fails or its worker dies, and is set aside
//     after too many attempts.
//   - [Queue.TakeIn] and [Queue.Take] remove the first items in FIFO order, so their callers take
//     turns. They also remove the jobs that are due, whatever their attempts.
//
// A Queue is safe for concurrent use, and owns all keys with its prefix:
//
//	PREFIXnext                       the number of the newest item
//	PREFIXitem/0000000000000000042   an item
//	PREFIXfloor                      a lower bound for all current and future items
//	PREFIXitem.job/NUMBER            the record of an item that was claimed or scheduled
//	PREFIXitem.timer/TIME/NUMBER     when that job is due, or its claim expires
//	PREFIXitem.dead/NUMBER           the record of a job that was set aside
//	PREFIXitem.body/NUMBER           the body of either
//
// Scans have to skip deleted keys until they are garbage collected, so consumers start at the floor
// and raise it periodically. A slow producer cannot insert below the floor, because its transaction
// reads the floor and retries with a new number if it has changed. The floor stays while the
// prefix or a disk is full, so that consumers can free space.
type Queue struct {
	c                   *client.Client
	prefix, next, floor []byte
	// The prefixes of the other keys. The timers directly precede the items, so that one watch
	// covers both.
	bodies, dead, records, timers, items []byte

	spread atomic.Int32  // see noteClaim
	turn   chan struct{} // semaphore for the calls that take items, or wait for a job
	jitter time.Duration // see await; guarded by turn
}

// oneTake is the capacity of Queue.turn.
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
		c: c, prefix: key(""), next: key("next"), floor: key("floor"), items: key("item/"),
		bodies: key("item.body/"), dead: key("item.dead/"), records: key("item.job/"),
		timers: key("item.timer/"), turn: make(chan struct{}, oneTake),
	}
}

func (q *Queue) item(number int64) []byte { return numberKey(q.items, number) }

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
// error is [client.ErrUnknownOutcome]. To never lose an item, use [Queue.Work], or [Queue.TakeIn]
// in the transaction that stores the result of processing it.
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
	if _, err := q.acquireTurn(ctx, "take"); err != nil {
		return nil, err
	}
	defer q.releaseTurn()
	var items [][]byte
	err := q.await(ctx, idleQueue{local: localTime()}, func() (_ bool, idle idleQueue, err error) {
		err = q.c.Txn(ctx, func(tx *client.Tx) (err error) {
			if items, err = q.TakeIn(tx, n); err == nil && len(items) == 0 {
				idle, err = q.describeIdle(tx)
			}
			return err
		})
		return len(items) > 0, idle, err
	})
	if err != nil {
		return nil, err
	}
	return items, nil
}

// TakeIn removes up to n items within a transaction. They stay in the queue unless it commits.
// TakeIn does not wait: it returns no items if the queue is empty. It returns at most 1024 items,
// and stops once they total 4 MiB.
func (q *Queue) TakeIn(tx *client.Tx, n int) ([][]byte, error) {
	if n < 1 {
		return nil, invalid("take", fmt.Sprintf("requested %d items: the count must be at least 1", n))
	}
	floor, err := q.lowest(tx)
	if err != nil {
		return nil, err
	}
	n = min(n, takeItems)
	timers, items, err := q.heads(tx, n, func() ([]storedJob, error) {
		return q.firstItems(tx, q.item(floor), q.end(), n)
	})
	if err != nil {
		return nil, err
	}
	forDue, _ := share(n, len(timers), len(items))
	jobs, err := q.readJobs(tx, timers[:forDue])
	if err != nil {
		return nil, err
	}
	var bodies [][]byte
	size, taken := 0, floor
	for _, j := range jobs {
		q.deleteJob(tx, j.id, j.record)
		bodies, size = append(bodies, j.body), size+len(j.body)
	}
	for _, j := range items {
		if len(bodies) == n || size >= takeBytes {
			break
		}
		tx.Delete(q.item(j.id))
		bodies, size, taken = append(bodies, j.body), size+len(j.body), j.id
	}
	if taken-floor >= floorStep {
		tx.PutIfSpace(q.floor, strconv.AppendInt(nil, taken+1, 10))
	}
	return bodies, nil
}

// reader is a transaction, or its reads without conflicts.
type reader interface {
	Get(key []byte) (client.Result, error)
	Scan(start, end []byte, opts ...client.ScanOption) iter.Seq2[client.KeyValue, error]
}

// heads returns the first timers that are due, up to a limit, and calls readItems meanwhile.
func (q *Queue) heads(
	tx *client.Tx, limit int, readItems func() ([]storedJob, error),
) (timers []timer, items []storedJob, err error) {
	var timersErr error
	var scanning sync.WaitGroup
	scanning.Go(func() { timers, timersErr = q.firstTimers(tx, clusterTime(tx), limit) })
	items, err = readItems()
	scanning.Wait()
	return timers, items, cmp.Or(err, timersErr)
}

// firstItems returns the first items of a span, up to a limit, and until they total takeBytes.
func (q *Queue) firstItems(
	r reader, start, end []byte, limit int, opts ...client.ScanOption,
) (items []storedJob, _ error) {
	size := 0
	for row, err := range r.Scan(start, end, append(opts, client.WithLimit(limit))...) {
		if err != nil {
			return nil, err
		}
		id, err := idOf(q.items, row.Key)
		if err != nil {
			return nil, err
		}
		items = append(items, storedJob{id: id, body: row.Value})
		if size += len(row.Value); size >= takeBytes {
			break
		}
	}
	return items, nil
}

// lowest reads the queue's floor, a lower bound on the numbers of all its items.
func (q *Queue) lowest(from reader) (int64, error) {
	r, err := from.Get(q.floor)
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
		return 0, foreignKey(key, "a number", text)
	}
	return n, nil
}

// idOf is the inverse of numberKey.
func idOf(prefix, key []byte) (int64, error) {
	id, err := number(key, key[len(prefix):])
	if err == nil && !bytes.Equal(key, numberKey(prefix, id)) {
		return 0, foreignKey(key, "a number of 19 digits", key[len(prefix):])
	}
	return id, err
}

func foreignKey(key []byte, expected string, got []byte) error {
	return &client.Error{Verb: "queue", Key: key, Kind: client.ErrInvalid,
		Detail: fmt.Sprintf("expected %s, got %.40q: something other than this queue has written keys under its prefix", expected, got)}
}

func invalid(verb, detail string) error {
	return &client.Error{Verb: verb, Kind: client.ErrInvalid, Detail: detail}
}
