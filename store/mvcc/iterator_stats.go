package mvcc

// MissedBytes returns the size of the blocks that the iterator did not find in the block cache.
func (it *Iterator) MissedBytes() int64 {
	stats := it.it.Stats().InternalStats
	return int64(stats.BlockBytes - stats.BlockBytesInCache)
}
