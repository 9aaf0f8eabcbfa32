package main

import (
	"encoding/binary"
	"log/slog"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/proto/kv"
	nodestore "github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// floorBatch is the number of sorted puts in a batch, and of gets that share an iterator.
const floorBatch = 128

// floor drives Pebble directly, with a node's options, keys and values, but without the journal,
// Raft or the network. Its CPU time per operation is what the storage engine alone costs.
type floor struct {
	*bench
	db      *pebble.DB
	numbers []uint64 // of all records' keys, ascending
	random  *rand.Rand
	version mvcc.Version // the last one written
	key     []byte
}

// runFloor loads the records, and measures warm gets and then the given number of puts, including
// the compactions that they cause. The time per put is multiplied by the number of replicas.
func (b *bench) runFloor(r phaseResults, putCount int) {
	dir := b.TempDir()
	s, err := nodestore.Open(nodestore.Options{
		Dir: dir, Create: true, CacheBytes: memoryShare() / 4,
		Logger: slog.New(slog.DiscardHandler),
	})
	b.must(err)
	defer func() {
		_, _ = s.Close(), os.RemoveAll(dir)
		debug.FreeOSMemory()
	}()
	f := &floor{bench: b, db: s.State().DB(), random: rand.New(rand.NewPCG(1, 2))}
	f.version = mvcc.Version{Identity: kv.Identity{Client: 1}, Value: make([]byte, b.valueSize)}
	for i := range uint64(b.records) {
		f.numbers = append(f.numbers, loadtest.KeyNumber(i))
	}
	slices.Sort(f.numbers)
	for batch := range slices.Chunk(f.numbers, floorBatch) {
		f.put(batch)
	}
	f.awaitCompactions()
	for batch := range slices.Chunk(f.numbers, floorBatch) {
		f.get(batch) // fills the block cache
	}
	measure := func(name string, operations, replicas int, do func([]uint64)) {
		batches, before := 1+operations/floorBatch, ownCPU()
		for range batches {
			do(f.draw())
		}
		f.awaitCompactions()
		micros := float64((ownCPU() - before).Microseconds()) / float64(batches*floorBatch)
		b.Logf("bare Pebble, %s: %s µs/op on one replica", name, number(micros))
		r.of(name).add(serverCPU, micros*float64(replicas))
	}
	measure(warmGets, b.records/20, 1, f.get)
	measure(puts, putCount, clusterSize, f.put)
}

// draw returns the sorted key numbers of a batch of random records.
func (f *floor) draw() []uint64 {
	batch := make([]uint64, floorBatch)
	for i := range batch {
		batch[i] = f.numbers[f.random.IntN(len(f.numbers))]
	}
	slices.Sort(batch)
	return batch
}

// internalKey returns a record's key, which is valid until the next call.
func (f *floor) internalKey(number uint64) []byte {
	f.key = loadtest.AppendKey(kv.UserKey(f.key[:0], nil), "user", number)
	return f.key
}

func (f *floor) put(numbers []uint64) {
	f.must(f.ctx.Err())
	batch, v := f.db.NewBatch(), &f.version
	v.Timestamp = max(v.Timestamp, hlc.New(time.Now().UnixMilli(), 0))
	var key, value []byte
	for _, number := range numbers {
		for i := 0; i+8 <= len(v.Value); i += 8 {
			binary.LittleEndian.PutUint64(v.Value[i:], f.random.Uint64())
		}
		v.Timestamp++
		v.Identity.Sequence++
		key = mvcc.AppendKey(key[:0], f.internalKey(number), v.Timestamp)
		value = mvcc.AppendValue(value[:0], *v)
		f.must(batch.Set(key, value, nil))
	}
	f.must(batch.Commit(pebble.NoSync))
	f.must(batch.Close())
}

func (f *floor) get(numbers []uint64) {
	f.must(f.ctx.Err())
	it, err := mvcc.NewIterator(f.db, nil, nil)
	f.must(err)
	defer func() { _ = it.Close() }()
	for _, number := range numbers {
		_, found, err := it.Get(f.internalKey(number), f.version.Timestamp)
		if f.must(err); !found {
			f.Fatalf("bare Pebble has no key %q", f.key)
		}
	}
}

// awaitCompactions flushes the memtable, and waits until no compaction is running.
func (f *floor) awaitCompactions() {
	const pollInterval = 200 * time.Millisecond
	f.must(f.db.Flush())
	for f.sleep(pollInterval); f.db.Metrics().Compact.NumInProgress > 0; {
		f.sleep(pollInterval)
	}
}

func ownCPU() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
