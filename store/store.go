package store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/store/diskfull"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// Store is a node's Pebble database and journal. It is safe for concurrent use.
type Store struct {
	o        Options
	fs       vfs.FS    // writes wait for disk space, unless the store is simulated
	innerFS  vfs.FS    // writes do not wait for disk space
	rawFS    vfs.FS    // like innerFS, but below the encryption
	fsCloser io.Closer // stops the disk health checks; nil if Options.FS was set
	lock     io.Closer // directory lock
	db       *pebble.DB
	options  *pebble.Options // Pebble's options, reused for sstable writers

	identity    Identity
	journal     journal
	unflushed   unflushed
	logs        logs
	positions   positions
	cache       entryCache
	preloaded   preloaded
	tombstones  tombstones
	metrics     counters
	syncTracker syncTracker
	diskFull    *diskfull.Waiter
	faults      faults
	simMemTable simMemTable
	reclaim     reclaim
	pacer       pacer
	loads       *blockLoads // nil if there is no limit
	batches     sync.Pool   // *Batch

	nextStallCheck atomic.Uint64 // no stall is possible until this many bytes are committed
	stalled        atomic.Bool   // Pebble is stalling writes
	memTablesFull  atomic.Bool   // backpressure: the memtables are close to a stall
	l0Deep         atomic.Bool   // backpressure: L0 has too many sublevels
	fullness       atomic.Uint32 // fullness.Level
	hasReserve     atomic.Bool   // the reserve file exists
	checkAt        atomic.Uint64 // committed bytes at which free space is next checked
	checkNow       signal.Signal
	checked        atomic.Pointer[pebble.Metrics] // from the last CheckDisk
	// counter for file names in the snapshot directory
	snapshotID atomic.Uint64
}

// Log returns the store's Raft logs.
func (s *Store) Log() *Log { return &Log{s} }

// State returns the store's replicated state.
func (s *Store) State() *State { return &State{s} }

// Identity returns the store's identity.
func (s *Store) Identity() *Identity { return &s.identity }

// Close syncs all commits and closes the store. To simulate a crash, clone the disk before calling
// Close. REQUIRES: all iterators, snapshots and batches are closed.
func (s *Store) Close() error { return s.release() }

// release closes everything that is open, in the reverse of the order in which it was opened.
func (s *Store) release() error {
	var errs []error
	s.diskFull.Stop()
	if s.db != nil {
		// close before the journal, which a running flush must sync
		errs = append(errs, s.db.Close())
		errs = append(errs, s.SaveFaults())
	}
	if log := s.journal.log.Load(); log != nil {
		errs = append(errs, log.Close())
	}
	for _, c := range []io.Closer{s.lock, s.fsCloser} {
		if c != nil {
			errs = append(errs, c.Close())
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("close store %q: %w", s.o.Dir, err)
	}
	return nil
}

// Sync makes everything committed so far durable. It blocks for an fsync.
func (s *Store) Sync() error {
	err := s.syncTracker.during(func() error { return s.syncTo(s.journal.log.Load().Last()) })
	if err != nil {
		return fmt.Errorf("sync store %q: %w", s.o.Dir, err)
	}
	return nil
}

// syncTo makes the records up to n durable.
func (s *Store) syncTo(n uint64) error {
	if canary.On(canary.SkipSync) {
		return nil
	}
	return s.journal.log.Load().Sync(n)
}

// Flush flushes the memtable synchronously, at full speed.
func (s *Store) Flush() error {
	defer s.pacer.suspend()()
	if err := s.db.Flush(); err != nil {
		return fmt.Errorf("flush store %q: %w", s.o.Dir, err)
	}
	return nil
}

// Compact compacts the whole store synchronously. It is intended for tests, tools and the
// simulator.
func (s *Store) Compact() error {
	defer s.pacer.suspend()()
	lo, hi := keys.Engine(keys.PrefixNode), keys.Engine(0xff)
	if err := s.db.Compact(context.Background(), lo, hi, false); err != nil {
		return fmt.Errorf("compact store %q: %w", s.o.Dir, err)
	}
	return nil
}

// get returns a copy of an engine key's value, or nil if it does not exist.
func (s *Store) get(key []byte) ([]byte, error) {
	v, closer, err := s.db.Get(key)
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read from store %q: %w", s.o.Dir, err)
	}
	out := append(make([]byte, 0, len(v)), v...)
	if err := closer.Close(); err != nil {
		return nil, fmt.Errorf("read from store %q: %w", s.o.Dir, err)
	}
	return out, nil
}

func (s *Store) iterator(sp keys.Span) (*pebble.Iterator, error) {
	it, err := s.db.NewIter(&pebble.IterOptions{LowerBound: sp.Lo, UpperBound: sp.Hi})
	if err != nil {
		return nil, fmt.Errorf("read from store %q: %w", s.o.Dir, err)
	}
	return it, nil
}

// hasKeys reports whether a span has any key.
func (s *Store) hasKeys(sp keys.Span) (bool, error) {
	it, err := s.iterator(sp)
	if err != nil {
		return false, err
	}
	found := it.First()
	if err := errors.Join(it.Error(), it.Close()); err != nil {
		return false, fmt.Errorf("read from store %q: %w", s.o.Dir, err)
	}
	return found, nil
}

// ShrinkBlockCache makes the block cache n bytes smaller, until restore is called.
func (s *Store) ShrinkBlockCache(n int64) (restore func()) {
	return s.options.Cache.Reserve(int(n))
}
