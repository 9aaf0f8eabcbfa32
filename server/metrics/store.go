package metrics

import (
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// Store emits the storage engine metrics.
func (e Emitter) Store(m store.Metrics) {
	e.Histogram("store_sync_seconds", "Time from the commit of a batch until it is durable.",
		m.Syncs)
	e.Counter("store_commits", "Batches committed to the storage engine.", m.Commits)
	e.Counter("store_commit_bytes", "Bytes in committed batches.", m.CommitBytes)
	e.Counter("store_wal_bytes", "Bytes written to the journal, the store's write-ahead log.", m.WALBytes)
	e.Counter("store_compactions", "Compactions in the storage engine.", m.Compactions)
	e.Counter("store_flushes", "Memtables flushed to disk.", m.Flushes)
	e.Counter("store_write_stalls", "Write stalls in the storage engine, caused by a backlog of flushes or compactions.", m.WriteStalls)
	e.Counter("store_disk_slow", "Disk operations that took several seconds.", m.DiskSlow)
	e.Counter("store_background_errors", "Failed flushes and compactions. They are retried.",
		m.BackgroundError)
	e.Counter("store_entry_cache_hits", "Raft log reads served by the entry cache.",
		m.EntryCacheHits)
	e.Counter("store_entry_cache_misses", "Raft log reads that missed the entry cache.",
		m.EntryCacheMisses)
	e.Counter("store_block_cache_hits", "Block reads served by the block cache.",
		uint64(max(m.BlockCacheHits, 0)))
	e.Counter("store_block_cache_misses", "Block reads that missed the block cache.",
		uint64(max(m.BlockCacheMisses, 0)))
	e.Gauge("store_block_cache_bytes", "Memory used by the block cache.", float64(m.BlockCacheBytes))
	e.Gauge("store_entry_cache_bytes", "Memory used by the Raft entry cache.",
		float64(m.EntryCacheBytes))
	e.Gauge("store_compaction_debt_bytes", "Estimated bytes that compactions still have to rewrite.",
		float64(m.CompactionDebt))
	e.Gauge("store_read_amplification", "Levels and sublevels of tables that a lookup may have to visit.", float64(m.ReadAmp))
	e.Gauge("store_l0_sublevels", "Sublevels in level 0. They accumulate when compactions fall behind.",
		float64(m.L0Sublevels))
	e.Gauge("store_memtable_bytes", "Memory used by memtables.", float64(m.MemTableBytes))
	e.Gauge("store_disk_bytes", "Disk space used by the storage engine.", float64(m.DiskBytes))
	e.Flag("store_encrypted", "Whether the store is encrypted. The label is the ID of its store key.",
		m.KeyID != "", Label{"key_id", m.KeyID})
	e.Flag("store_read_only", "Whether new data is rejected because free disk space is below --reserve.", m.ReadOnly)
}

// RowCache emits the row cache metrics.
func (e Emitter) RowCache(s rowcache.Stats) {
	e.Counter("row_cache_hits", "Gets served by the row cache.", s.Hits)
	e.Counter("row_cache_misses", "Gets that missed the row cache.", s.Misses)
	e.Counter("row_cache_stale", "Misses because the row was written after it was cached.",
		s.Stale)
	e.Counter("row_cache_ahead", "Misses because the cached version is newer than the read timestamp.", s.Ahead)
	e.Counter("row_cache_bypassed", "Gets that skipped the row cache because its hit rate was low.", s.Bypassed)
	e.Gauge("row_cache_bytes", "Memory used by the row cache.", float64(s.Bytes))
}
