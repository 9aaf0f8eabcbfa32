package interleave

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/test/history"
)

func clientWriters() []action {
	return []action{
		{"put", put}, {"ttl put", putWithTTL}, {"guarded put", guardedPut}, {"delete", deleteKey},
		{"cas", compareAndSwap}, {"add", add}, {"batch", batch}, {"atomic", atomicBatch},
		{"blind txn", blindTxn}, {"txn", readWriteTxn}, {"explicit txn", explicitTxn}, {"add txn", addTxn},
		{"delete range", deleteRange}, {"session put", sessionPut}, {"bulk load", bulkLoad},
	}
}

// write records a write of the call's key. An empty value is a deletion.
func (c *call) write(value string, f func(key, value []byte) (client.Version, error)) *history.Op {
	o := c.begin(history.Strict)
	version, err := f([]byte(c.key), []byte(value))
	o.Writes = []history.Row{{Key: c.key, Value: value, Absent: value == "", Version: uint64(version)}}
	c.finish(o, err)
	return o
}

func put(c *call) {
	c.write(c.value(), func(key, value []byte) (client.Version, error) {
		return c.client.Put(c.ctx, key, value)
	})
}

func (c *call) putFor(ttl time.Duration) *history.Op {
	return c.write(c.value(), func(key, value []byte) (client.Version, error) {
		return c.client.PutWith(c.ctx, key, value, client.TTL(ttl))
	})
}

func putWithTTL(c *call) {
	c.putFor(between(time.Millisecond, pick([]time.Duration{20, 20, 3000})*time.Millisecond))
}

// guardedPut gives a key a short TTL, and writes another key for as long as the first exists. A
// monitor reads the other key as soon as the first is gone.
func guardedPut(c *call) {
	other := pick(append(c.registers(), group(c.key)+"0", group(c.key)+"1"))
	guard := c.putFor(between(5*time.Millisecond, 30*time.Millisecond))
	if other == c.key || guard.Outcome != history.Succeeded {
		return
	}
	var monitor sync.WaitGroup
	defer monitor.Wait()
	monitor.Go(func() {
		from := pick(c.clients)
		for i := 0; i < 30 && c.exists(from, c.key); i++ {
			time.Sleep(time.Millisecond)
		}
		c.exists(from, other)
	})
	exists := client.Compare([]byte(c.key), client.IfVersion(client.Version(guard.Writes[0].Version)))
	for held := true; held; {
		o := c.begin(history.Strict)
		o.Reads, o.Writes = guard.Writes, []history.Row{{Key: other, Value: c.value()}}
		chosen, err := c.client.If(exists).Then(clientOps(o.Writes)...).Run(c.ctx)
		if held = chosen.Held; err == nil && !held {
			err = client.ErrConflict
		} else {
			setVersion(o.Writes, uint64(chosen.Version))
		}
		c.finish(o, err)
	}
}

func deleteKey(c *call) {
	c.write("", func(key, _ []byte) (client.Version, error) { return c.client.Delete(c.ctx, key) })
}

func (c *call) swap(expected uint64) {
	o, value, condition := c.begin(history.Strict), c.value(), client.IfVersion(client.Version(expected))
	if expected == 0 {
		condition = client.IfAbsent()
	}
	version, err := c.client.PutWith(c.ctx, []byte(c.key), []byte(value), condition)
	if conflict, ok := errors.AsType[*client.ConflictError](err); ok {
		o.Reads = []history.Row{{Key: c.key, Value: string(conflict.Value), Absent: !conflict.Found}}
		c.finish(o, nil)
		return
	}
	o.Reads = []history.Row{{Key: c.key, Version: expected, Absent: expected == 0}}
	o.Writes = []history.Row{{Key: c.key, Value: value, Version: uint64(version)}}
	c.finish(o, err)
}

// expectedVersion returns the version that a key probably has, and sometimes 0 for "absent".
func (c *call) expectedVersion(key string) uint64 {
	if r := c.newestSeen(key); !r.Absent && chance(0.8) {
		return r.Version
	}
	return 0
}

func compareAndSwap(c *call) { c.swap(c.expectedVersion(c.key)) }
func failingCAS(c *call)     { c.swap(1) }

// plan returns writes to keys. One in eight is a deletion, but never the first, whose value tells
// the checker whether they were applied.
func (c *call) plan(keys []string) (writes []history.Row) {
	for i, key := range keys {
		if i > 0 && chance(0.125) {
			writes = append(writes, history.Row{Key: key, Absent: true})
		} else {
			writes = append(writes, history.Row{Key: key, Value: c.value()})
		}
	}
	return writes
}

func clientOps(writes []history.Row) (list []client.Op) {
	for _, w := range writes {
		if w.Absent {
			list = append(list, client.DeleteOp([]byte(w.Key)))
		} else {
			list = append(list, client.PutOp([]byte(w.Key), []byte(w.Value)))
		}
	}
	return list
}

func batch(c *call) {
	whole, writes := c.begin(history.Strict), c.plan(some(c.registers()))
	for i, r := range c.client.Batch(c.ctx, clientOps(writes)) {
		o := *whole
		o.Writes = writes[i : i+1]
		setVersion(o.Writes, uint64(r.Version))
		c.finish(&o, r.Err)
	}
}

func atomicBatch(c *call) {
	o := c.begin(history.Strict)
	o.Writes = c.plan([]string{group(c.key) + "0", group(c.key) + "1"})
	version, err := c.client.Atomic(c.ctx, clientOps(o.Writes))
	setVersion(o.Writes, uint64(version))
	c.finish(o, err)
}

func noReads(*history.Op, reader) error { return nil }

func blindTxn(c *call)     { c.txn(noReads, c.someWrites()) }
func readWriteTxn(c *call) { c.txn(c.someReads(), c.someWrites()) }

func (c *call) txn(reads func(*history.Op, reader) error, writes func(*client.Tx) []history.Row) {
	o := c.begin(history.Strict)
	var last *client.Tx
	err := c.client.Txn(c.ctx, func(tx *client.Tx) error {
		if earlier := *o; len(o.Writes) > 0 {
			earlier.Kind += " attempt"
			c.record(&earlier, history.Refused)
		}
		last, o.Writes = tx, nil
		err := reads(o, tx)
		if err == nil {
			o.Writes = writes(tx)
		}
		return err
	})
	if err == nil {
		setVersion(o.Writes, uint64(last.Version()))
	}
	c.finish(o, err)
}

func explicitTxn(c *call) {
	o, tx := c.begin(history.Strict), c.client.Begin(c.ctx)
	defer tx.Rollback()
	if c.someReads()(o, tx) == nil {
		o.Writes = c.someWrites()(tx.Tx)
		err := tx.Commit()
		setVersion(o.Writes, uint64(tx.Version()))
		c.finish(o, err)
	}
}

// someWrites returns a function that writes new values to the same keys in each attempt.
func (c *call) someWrites() func(*client.Tx) []history.Row {
	keys, counters, expires := some(c.registers()), c.mayAdd(), chance(0.1)
	return func(tx *client.Tx) []history.Row {
		writes := c.plan(keys)
		for _, w := range writes {
			switch {
			case w.Absent:
				tx.Delete([]byte(w.Key))
			case expires:
				tx.PutWith([]byte(w.Key), []byte(w.Value), client.TTL(10*time.Millisecond))
			default:
				tx.Put([]byte(w.Key), []byte(w.Value))
			}
		}
		return append(writes, addIn(tx, counters)...)
	}
}

func deleteRange(c *call) {
	o, keys := c.begin(history.PerKey), []string{group(c.key) + "0", group(c.key) + "1"}
	start, end := spanOf(keys)
	_, before, err := c.client.DeleteRangeSnapshot(c.ctx, start, end)
	o.Snapshot, o.Implied, o.Removes = uint64(before), keys, true
	c.finish(o, err)
}

func sessionPut(c *call) {
	s, err := c.client.NewSession(c.ctx, client.MinSessionTTL)
	if err != nil {
		return
	}
	written := c.write(c.value(), func(key, value []byte) (client.Version, error) {
		return s.Put(c.ctx, key, value)
	})
	time.Sleep(rand.N(5 * time.Millisecond))
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	o := c.native.Begin("session end", history.Strict)
	if s.End(ctx) == nil && written.Outcome == history.Succeeded {
		o.Gone = written.Writes
		c.finish(o, nil)
	}
}

// bulkLoad loads some keys. A load is not atomic, and skips a key that is written meanwhile. Either
// way, it has replaced what the key held before it began.
func bulkLoad(c *call) {
	keys := some(c.registers())
	slices.Sort(keys)
	var source []rows.Row
	var writes []*history.Op
	for _, key := range keys {
		before, o := c.newestSeen(key), c.begin(history.Strict)
		if before.Version != 0 && !before.Absent {
			o.Gone = []history.Row{before}
		}
		o.Writes = []history.Row{{Key: key, Value: c.value()}}
		source = append(source, rows.Row{Key: internalKey(key), Value: []byte(o.Writes[0].Value)})
		writes = append(writes, o)
	}
	_, err := bulk.Load(c.ctx, friend.Of(c.client), rows.FromSlice(source), bulk.LoadOptions{})
	for _, o := range writes {
		if err != nil {
			o.Gone = nil
		}
		c.record(o, unknownIf(err))
	}
}

// dropSkippedLoads removes the writes that loads have skipped, which only the changes reveal.
func dropSkippedLoads(list []*history.Op, changes []history.Row) {
	written := map[string]bool{}
	for _, r := range changes {
		written[r.Value] = true
	}
	for _, o := range list {
		if o.Kind == "bulk load" && !written[o.Writes[0].Value] {
			o.Writes = nil
		}
	}
}

func unknownIf(err error) history.Outcome {
	if err != nil {
		return history.Unknown
	}
	return history.Succeeded
}
