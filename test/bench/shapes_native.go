package main

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// shapeBatch is the number of writes that a shape sends together.
const shapeBatch = 500

// nativeShapes lists operations beside history, or beside other clients.
func nativeShapes() []shape {
	shortHistory := []string{"--gc-window=2s"}
	return []shape{
		{name: "head", operation: "scan for the first key behind N deleted ones", n: 10_000,
			prepare: readHead},
		{name: "take", operation: "put a key there, then scan and delete it in a transaction",
			n: 10_000, prepare: takeHead},
		{name: "cutoff", operation: "put a key there, then delete the range up to it", n: 10_000,
			prepare: deleteToCutoff},
		{name: "session", operation: "lock and unlock in a session that has released N locks",
			n: 4_000, prepare: lockInOldSession},
		{name: "collect", operation: "write and collect one of a key's N versions", n: 25_000,
			nodeFlags: shortHistory, prepare: collectHotKey},
		{name: "reverse", operation: "reverse scan beside N collected versions", n: 5_000,
			nodeFlags: shortHistory, prepare: scanBesideHotKey},
		{name: "watches", operation: "put beside N prefix watches", n: 2_000,
			prepare: putBesideWatches},
		{name: "resume", operation: "put, and resume a watch of N recent keys", n: 10_000,
			prepare: resumeWatch},
		{name: "contention", operation: "conditional put of one key, from N clients", n: 300,
			isConcurrent: true, prepare: putOneKeyConditionally},
	}
}

// write applies n operations in batches.
func (f *fixture) write(n int, op func(i int) client.Op) error {
	for from := 0; from < n; from += shapeBatch {
		var ops []client.Op
		for i := from; i < min(from+shapeBatch, n); i++ {
			ops = append(ops, op(i))
		}
		for _, r := range f.native.Batch(f.ctx, ops) {
			if r.Err != nil {
				return r.Err
			}
		}
	}
	return nil
}

func (f *fixture) item(i int) []byte { return f.key("%09d", i) }

func (f *fixture) putItems() {
	f.b.must(f.write(f.n, func(i int) client.Op { return client.PutOp(f.item(i), nil) }))
}

// deleteItems leaves N deleted items, and returns a function that puts the next one.
func (f *fixture) deleteItems() (putNext func() []byte) {
	f.putItems()
	f.b.must(f.write(f.n, func(i int) client.Op { return client.DeleteOp(f.item(i)) }))
	next := f.n
	return func() []byte {
		next++
		key := f.item(next)
		_, _ = f.native.Put(f.ctx, key, nil) // the caller fails if it does not find the key
		return key
	}
}

// expectFirst fails unless the scan's first row has the given key.
func expectFirst(rows iter.Seq2[client.KeyValue, error], key []byte) error {
	for row, err := range rows {
		if err == nil && !bytes.Equal(row.Key, key) {
			return fmt.Errorf("the scan returned %q instead of %q", row.Key, key)
		}
		return err
	}
	return fmt.Errorf("the scan did not find %q", key)
}

func readHead(f *fixture) step {
	head := f.deleteItems()()
	return func(int) (int, error) {
		return 1, expectFirst(f.native.ScanPrefix(f.ctx, f.key(""), client.WithLimit(1)), head)
	}
}

func takeHead(f *fixture) step {
	putNext, start := f.deleteItems(), f.key("")
	return func(int) (int, error) {
		head := putNext()
		return 1, f.native.Txn(f.ctx, func(tx *client.Tx) error {
			defer tx.Delete(head)
			return expectFirst(tx.Scan(start, client.PrefixEnd(start), client.WithLimit(1)), head)
		})
	}
}

func deleteToCutoff(f *fixture) step {
	putNext := f.deleteItems()
	return func(int) (int, error) {
		deleted, err := f.native.DeleteRange(f.ctx, f.key(""), append(putNext(), 0))
		if err == nil && deleted != 1 {
			return 0, fmt.Errorf("deleted %d keys instead of one", deleted)
		}
		return 1, err
	}
}

func lockInOldSession(f *fixture) step {
	api := apipb.NewKVClient(f.api)
	session, err := api.CreateSession(f.ctx,
		&apipb.CreateSessionRequest{TtlMs: uint64(time.Hour.Milliseconds())})
	f.b.must(err)
	used, lifetime := 0, &apipb.Write_Session{Session: session.Session}
	lockAndUnlock := func(locks int) error {
		var lock, unlock apipb.CommitRequest
		for range locks {
			used++
			lock.Writes = append(lock.Writes,
				&apipb.Write{Key: f.item(used), Lifetime: lifetime, Operation: &apipb.Write_Put{}})
			unlock.Writes = append(unlock.Writes, &apipb.Write{
				Key: f.item(used), Lifetime: lifetime, Operation: &apipb.Write_Delete{Delete: true},
			})
		}
		if _, err := api.Commit(f.ctx, &lock); err != nil {
			return err
		}
		_, err := api.Commit(f.ctx, &unlock)
		return err
	}
	for used < f.n {
		f.b.must(lockAndUnlock(shapeBatch))
	}
	return func(int) (int, error) { return 1, lockAndUnlock(1) }
}

// overwriteAndCollect writes N versions of a key, and waits until they are collected.
func (f *fixture) overwriteAndCollect(key []byte) error {
	if err := f.write(f.n, func(int) client.Op { return client.PutOp(key, nil) }); err != nil {
		return err
	}
	return f.awaitCollection()
}

func (f *fixture) awaitCollection() error {
	const remainder, timeout = 1000, 2 * time.Minute
	for began := time.Now(); time.Since(began) < timeout; time.Sleep(time.Second) {
		if versions, err := f.versions(); err != nil || 0 < versions && versions < remainder {
			return err
		}
	}
	return errors.New("the versions of a hot key were not collected")
}

// versions returns the number of stored versions, which is the last column of "ranges ls".
func (f *fixture) versions() (sum int, err error) {
	list := f.Flotilla("ranges", "ls")
	if list.Code != 0 {
		return 0, errors.New(list.Stderr)
	}
	for _, line := range slices.Collect(strings.Lines(list.Stdout))[1:] {
		words := strings.Fields(line)
		n, err := strconv.Atoi(words[len(words)-1])
		if err != nil {
			return 0, err
		}
		sum += n
	}
	return sum, nil
}

func collectHotKey(f *fixture) step {
	return func(int) (int, error) { return f.n, f.overwriteAndCollect(f.key("hot")) }
}

func scanBesideHotKey(f *fixture) step {
	last := f.key("message")
	_, err := f.native.Put(f.ctx, last, nil)
	f.b.must(errors.Join(err, f.overwriteAndCollect(f.key("last-seen"))))
	return func(int) (int, error) {
		rows := f.native.ScanPrefix(f.ctx, f.key(""), client.Reverse(), client.WithLimit(1))
		return 1, expectFirst(rows, last)
	}
}

func putBesideWatches(f *fixture) step {
	before, err := f.native.Put(f.ctx, f.key(""), nil)
	f.b.must(err)
	inbox := func(user int) []byte { return f.key("%06d/inbox/", user) }
	// A watch is known to be open once it has delivered a change.
	f.b.must(f.write(f.n, func(user int) client.Op { return client.PutOp(inbox(user), nil) }))
	f.b.must(inParallel(f.n, shapeBatch, func(user int) error {
		opened := make(chan error, 1)
		f.watchers.Go(func() {
			after := client.AfterVersion(before)
			for _, err := range f.native.WatchPrefix(f.ctx, inbox(user), after) {
				select {
				case opened <- err:
				default:
				}
			}
		})
		return <-opened
	}))
	next := 0
	return func(int) (int, error) {
		return shapeBatch, f.write(shapeBatch, func(int) client.Op {
			next++
			return client.PutOp(f.key("%06d/name", next%f.n), nil)
		})
	}
}

func resumeWatch(f *fixture) step {
	f.putItems()
	next := f.n
	position, err := f.native.Put(f.ctx, f.item(next), nil)
	f.b.must(err)
	return func(int) (int, error) {
		const away = 10 * time.Millisecond // lets the node close the previous watch
		time.Sleep(away)
		next++
		written, err := f.native.Put(f.ctx, f.item(next), nil)
		if err != nil {
			return 0, err
		}
		after := client.AfterVersion(position)
		for batch, err := range f.native.WatchPrefix(f.ctx, f.key(""), after) {
			if position = batch.Version; err != nil || position >= written {
				return 1, err
			}
		}
		return 0, errors.New("the watch ended")
	}
}

func putOneKeyConditionally(f *fixture) step {
	key := f.key("hot")
	_, err := f.native.Put(f.ctx, key, nil)
	f.b.must(err)
	return func(int) (int, error) {
		_, err := f.native.PutWith(f.ctx, key, nil, client.IfExists())
		return 1, err
	}
}
