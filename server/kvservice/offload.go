package kvservice

import (
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
)

// A stream's reader looks up the keys of gets and puts itself, which is fastest if they are cached.
// With more data than memory, all requests of a client would then wait for one disk read after
// another. So after a slow batch, the reader leaves the next ones to other goroutines. Concurrent
// gets and puts have no order to keep.

const (
	// slowLookup is the mean time per request above which a batch has probably waited for the disk.
	slowLookup = time.Millisecond
	// offloadedBatches is how many quick batches in a row return the work to the reader.
	offloadedBatches = 16
)

// run submits a batch, and does not retain it.
func (c *stream) run(batch []ranges.Call) {
	c.limitPages(batch)
	other := func(call ranges.Call) bool {
		v := call.Request.Verb
		return v != kv.VerbGet && v != kv.VerbPut && v != kv.VerbNodeRead
	}
	switch {
	case len(batch) == 0 || c.k.cfg.Offload == nil || slices.ContainsFunc(batch, other):
		c.k.cfg.Submit(batch)
	case c.slowBatches.Load() > 0:
		own := slices.Clone(batch)
		if !c.k.cfg.Offload(func() { c.runTimed(own) }) {
			c.runTimed(batch) // a queue would make one client wait for another
		}
	default:
		c.runTimed(batch)
	}
}

func (c *stream) runTimed(batch []ranges.Call) {
	began := c.k.cfg.Activity.Now()
	c.k.cfg.Submit(batch)
	if c.k.cfg.Activity.Now()-began > slowLookup*time.Duration(len(batch)) {
		c.slowBatches.Store(offloadedBatches)
	} else if c.slowBatches.Load() > 0 {
		c.slowBatches.Add(-1)
	}
}
