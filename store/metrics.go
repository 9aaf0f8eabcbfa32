package store

import (
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/histogram"
)

// The sync latency histogram: the first bucket's upper bound, and the number of finite buckets.
const (
	syncBucket  = 64 * time.Microsecond
	syncBuckets = 15
)

// Metrics holds the store's metrics. Counters start at Open.
type Metrics struct {
	KeyID string // see Store.KeyID

	Syncs       histogram.Reading // latency of CommitSync, from commit until durable
	Commits     uint64
	CommitBytes uint64 // encoded batches
	WALBytes    uint64 // written to the journal

	CompactionDebt  uint64 // bytes awaiting compaction
	Compactions     uint64
	Flushes         uint64
	ReadAmp         int // levels and sublevels that a lookup may visit
	L0Sublevels     int
	MemTableBytes   uint64
	TableBytes      uint64 // live tables on disk
	DiskBytes       uint64 // total size of the database and the journal
	WriteStalls     uint64 // stalls started
	WriteStalled    bool
	ReadOnly        bool
	DiskSlow        uint64        // operations that took longer than 5 s
	BackgroundError uint64        // failed flushes and compactions (they are retried)
	SyncAge         time.Duration // see Store.SyncAge

	BlockCacheBytes  int64
	BlockCacheHits   int64
	BlockCacheMisses int64

	EntryCacheBytes  int64
	EntryCacheHits   uint64 // log reads served from the cache
	EntryCacheMisses uint64 // log reads that went to the journal, wholly or in part
}

// counters are the counters that the store itself maintains.
type counters struct {
	syncs                *histogram.Histogram
	commits, commitBytes atomic.Uint64
	writeStalls          atomic.Uint64
	diskSlow             atomic.Uint64
	backgroundErrors     atomic.Uint64
}

// Metrics returns the store's metrics. Querying Pebble blocks while the disk hangs, so its metrics
// are those from the last CheckDisk. Pebble is queried directly only if CheckDisk has never run.
func (s *Store) Metrics() Metrics {
	p := s.checked.Load()
	if p == nil {
		p = s.db.Metrics()
	}
	c := &s.metrics
	m := Metrics{
		KeyID:            s.KeyID(),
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

// SyncTotals returns the count and the sum of Metrics.Syncs, at a lower cost.
func (s *Store) SyncTotals() (count uint64, sum time.Duration) {
	r := s.metrics.syncs.Read()
	return r.Count, r.Sum
}

// Tables returns the number of tables at the last CheckDisk, and how many were open. CheckDisk must
// have been called.
func (s *Store) Tables() (count, open uint64) {
	m := s.checked.Load()
	return uint64(m.Total().TablesCount), uint64(m.FileCache.TableCount)
}
