package store

import (
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/histogram"
)

// Upper bound of the first bucket of the sync times, and the number of bounded buckets.
const (
	syncBucket  = 64 * time.Microsecond
	syncBuckets = 15
)

// Metrics are the store's metrics. Counters count since Open.
type Metrics struct {
	Syncs       histogram.Reading // of CommitSync, from the commit until it is durable
	Commits     uint64
	CommitBytes uint64 // encoded batches
	WALBytes    uint64 // written to the journal

	CompactionDebt  uint64 // bytes that compaction has yet to move
	Compactions     uint64
	Flushes         uint64
	ReadAmp         int // levels and sublevels that a lookup may visit
	L0Sublevels     int
	MemTableBytes   uint64
	TableBytes      uint64 // live tables on disk
	DiskBytes       uint64 // all of the database and the journal on disk
	WriteStalls     uint64 // begun
	WriteStalled    bool
	ReadOnly        bool
	DiskSlow        uint64        // operations that took longer than 5 s
	BackgroundError uint64        // failed flushes and compactions (they are retried)
	SyncAge         time.Duration // of the oldest sync under way; see Store.SyncAge

	BlockCacheBytes  int64
	BlockCacheHits   int64
	BlockCacheMisses int64

	EntryCacheBytes  int64
	EntryCacheHits   uint64 // reads of a log that the cache answered
	EntryCacheMisses uint64 // reads that went to Pebble, whole or in part
}

// counters are the counters that the store itself maintains.
type counters struct {
	syncs                *histogram.Histogram
	commits, commitBytes atomic.Uint64
	writeStalls          atomic.Uint64
	diskSlow             atomic.Uint64
	backgroundErrors     atomic.Uint64
}

// Metrics returns the metrics. Those of Pebble are as CheckDisk saw them last, since asking for
// them blocks while the disk hangs. It asks only in a store whose disk nobody has checked.
func (s *Store) Metrics() Metrics {
	p := s.checked.Load()
	if p == nil {
		p = s.db.Metrics()
	}
	c := &s.metrics
	m := Metrics{
		Syncs:            c.syncs.Read(),
		Commits:          c.commits.Load(),
		CommitBytes:      c.commitBytes.Load(),
		WALBytes:         s.journal.log.Load().Written(),
		CompactionDebt:   p.Compact.EstimatedDebt,
		Compactions:      uint64(p.Compact.Count),
		Flushes:          uint64(p.Flush.Count),
		ReadAmp:          p.ReadAmp(),
		L0Sublevels:      int(p.Levels[0].Sublevels),
		MemTableBytes:    p.MemTable.Size,
		DiskBytes:        p.DiskSpaceUsage() + uint64(s.journal.log.Load().Size()),
		WriteStalls:      c.writeStalls.Load(),
		WriteStalled:     s.WriteStalled(),
		ReadOnly:         s.ReadOnly(),
		DiskSlow:         c.diskSlow.Load(),
		BackgroundError:  c.backgroundErrors.Load(),
		SyncAge:          s.SyncAge(),
		BlockCacheBytes:  p.BlockCache.Size,
		BlockCacheHits:   p.BlockCache.Hits,
		BlockCacheMisses: p.BlockCache.Misses,
	}
	for i := range p.Levels {
		m.TableBytes += uint64(p.Levels[i].TablesSize)
	}
	s.cache.metrics(&m)
	return m
}
