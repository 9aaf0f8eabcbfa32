package store

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/store/keys"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

const (
	// MaxWarmUps is the number of calls of Warm that may run at once. Each call requires free space
	// for all of them, so that none evicts anything.
	MaxWarmUps = 2
	// warmShare limits one call of Warm to this fraction of the block cache.
	warmShare = 16
	// maxWarmBytes bounds the duration of one call, and so the time for which it pins tables.
	maxWarmBytes = 16 << 20
)

// Warm loads the first flushed rows of [start, end) into the free part of the block cache. It
// returns the key at which to continue, or nil if the span is loaded or the cache is nearly full.
// It blocks on the disk.
func (st *State) Warm(start, end []byte) (resume []byte, err error) {
	s := st.s
	margin := s.o.CacheBytes / warmShare
	limit := min(margin, maxWarmBytes)
	// Pebble takes the space of every memtable from the cache, which allows for only some of them.
	m := s.db.Metrics()
	extra := int64(m.MemTable.Size+m.MemTable.ZombieSize) - cachedMemTables*int64(s.o.MemTableBytes)
	if m.BlockCache.Size+max(0, extra)+(MaxWarmUps-1)*limit+margin > s.o.CacheBytes {
		return nil, nil
	}
	sp := keys.SpanIn(keys.PrefixData, start, end)
	it, err := st.Tables().NewIter(&pebble.IterOptions{LowerBound: sp.Lo, UpperBound: sp.Hi})
	if err != nil {
		return nil, fmt.Errorf("warm the cache of store %q: %w", s.o.Dir, err)
	}
	// Gets need only the newest version of each key. Older ones are in separate value blocks.
	// Both sizes are lower bounds: rows omit the versions in other tables, and blocks are counted
	// as compressed.
	var rows, blocks int64
	for ok := it.First(); ok; ok = it.NextPrefix() {
		if max(rows, blocks) >= limit {
			key, _, _ := mvcc.DecodeKey(it.Key())
			resume = bytes.Clone(key)
			break
		}
		value := it.LazyValue()
		rows += int64(len(it.Key()) + value.Len())
		blocks = int64(it.Stats().InternalStats.BlockBytes)
	}
	if err := errors.Join(it.Error(), it.Close()); err != nil {
		return nil, fmt.Errorf("warm the cache of store %q: %w", s.o.Dir, err)
	}
	return resume, nil
}
