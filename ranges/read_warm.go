package ranges

import "github.com/flotilla-kv/flotilla/store"

// After a restart, a leader change or a compaction, a range's blocks are not in the block cache.
// Gets would load them one at a time, and a random read costs several times as much as a block of a
// sequential one. So once a range's gets have missed a share of its size, the range loads the rest
// in key order, as far as the cache has free space.
//
// The trigger needs no knowledge of the cause. It also bounds the waste: a warm-up that loads
// nothing costs about as much as the misses that started it.

const (
	// warmAfterShare is the fraction of a range that gets must miss to start a warm-up.
	warmAfterShare = 32
	// minWarmAfter exempts small ranges, which have only a few blocks.
	minWarmAfter = 256 << 10
)

// warming is the value of Replica.missed during a warm-up. It is so low that it stays negative.
const warming = -1 << 62

// missedBytes returns the size of the blocks that the view did not find in the block cache.
func (v *readView) missedBytes() (missed int64) {
	if v.all != nil {
		missed += v.all.MissedBytes()
	}
	if v.flushed != nil {
		missed += v.flushed.MissedBytes()
	}
	return missed
}

// chargeMisses divides the misses of a frame evenly among its gets, which share their iterators.
func (b *leaseReads) chargeMisses() {
	if missed := b.view.missedBytes(); missed > 0 {
		for _, rd := range b.left {
			rd.r.noteMissed(missed / int64(len(b.left)))
		}
	}
}

// noteMissed counts the cache misses of gets, and starts a warm-up when they justify one.
func (r *Replica) noteMissed(bytes int64) {
	if bytes == 0 || r.table.cfg.Warm == nil {
		return
	}
	s := r.state.Load()
	missed := r.missed.Add(bytes)
	size := s.data.Stats.KeyBytes + s.data.Stats.ValueBytes // a warm-up passes over garbage too
	if missed >= max(minWarmAfter, size/warmAfterShare) &&
		r.missed.CompareAndSwap(missed, warming) {
		r.warm(s.desc.GetStart(), s.desc.GetEnd())
	}
}

// warm loads a span in steps, so that the ranges take turns and a stopping node waits for only one.
// A split or move in the meantime does no harm, since nothing uses the rows.
func (r *Replica) warm(start, end []byte) {
	cfg := &r.table.cfg
	cfg.Warm(func() {
		resume, err := cfg.Store.State().Warm(start, end)
		if err != nil && !store.IsDiskError(err) { // the store logs disk errors itself
			cfg.Logger.Error("cannot warm the block cache", "range", r.id, "error", err)
		}
		if resume == nil {
			r.missed.Store(0)
			return
		}
		r.warm(resume, end)
	})
}
