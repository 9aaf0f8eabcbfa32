// Package rowcache caches the newest version of hot keys in front of Pebble. A hit takes about 0.2
// µs, whereas an engine read takes at least 1 µs, and more when L0 is deep or a block is not in
// memory.
//
// # Validity
//
// A cached row is valid only if its stamp equals the reader's. The stamp covers everything that
// could have changed the row, and the reader computes it without the engine. Package ranges builds
// the stamps and decides when a row may be cached. It is therefore harmless that the underlying
// library drops, reorders and delays insertions (of two quick Sets of a new key, the older one
// wins): a lost or late row can only cause a miss. Correctness never depends on removing a row.
//
// # Implementation
//
// ristretto handles admission (TinyLFU) and bounds the total size. It sees only the key's hash.
// Each row stores its full key, which Get compares, so a collision is also just a miss. A row's
// cost is its key, its value and the measured rowOverhead. ristretto runs a goroutine from New
// until Close, the only exception to the rule that constructors start none.
//
// All Cache methods are safe for concurrent use. A nil *Cache is a disabled cache.
//
// # Bypass
//
// When gets are spread evenly over far more rows than fit, the cache costs more than it saves. It
// therefore measures how many lookups find their key, and while too few do, most gets bypass it.
// The others keep measuring and inserting, so the cache returns to use when the load becomes
// skewed. Bypassing cannot make a row stale, because validity depends only on the stamps.
//
// The required hit rate is proportional to how full the cache is. Under an even load the hit rate
// grows in that proportion too, so a cache that will be useless when full is bypassed early, and
// one that is still warming up is not. A stale row counts as found, because the key is in the
// working set and its next get refreshes the row.
//
// # Rejected alternatives
//
//   - Sampling by key while bypassing: the sampled keys would have the whole cache to themselves,
//     and their hit rate would be too high.
//   - A stamp per range: each write would invalidate all of the range's rows.
//   - A stamp per row, kept by the writer: it needs memory for every written key, and a map access
//     on every write.
//   - Caching absent keys: a sweep of nonexistent keys would evict the hot rows.
package rowcache
