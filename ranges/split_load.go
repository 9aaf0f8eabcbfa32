package ranges

import (
	"bytes"
	"errors"
	"math"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/splitkey"
)

// Load-based splitting. A range is hot when its CPU time or operation rate exceeds a limit
// for hotFor. It is then split at the key that halves its load (package splitkey), which gives the
// placement driver smaller units to move. The range's leader makes the decision, so splits continue
// while the driver is unavailable.
const (
	// hotFor is how long a range must be hot, and how long its keys are sampled, before it
	// is split.
	hotFor = 5 * time.Second
	// loadSplitPause is the minimum time between two load splits of a range, and of its
	// halves.
	loadSplitPause = 10 * time.Second
	// coolPart is the fraction of a limit below which a range stops being hot.
	coolPart = 0.75

	// minMiddleSplit is the minimum size at which a range that is hot from full-range scans is
	// split in the middle.
	minMiddleSplit = 1 << 20
)

// Reasons why a hot range is not split.
const (
	reasonSystemRange = "the system range is never split"
	reasonKeyspace    = "a keyspace is never split"
	reasonNoID        = "no range id is available"
	reasonRefused     = "the split was refused"
)

// heat tracks whether a range is hot and when it may be split by load. It is part of an immutable
// loadSample.
type heat struct {
	hot       bool
	since     time.Duration     // when the range became hot
	notBefore time.Duration     // no load split before this time
	keys      *splitkey.Sampler // nil unless keys are being sampled
	began     time.Duration     // when key sampling began
	reason    string            // why the range is not split
}

// loadSplit is a decision to split a hot range.
type loadSplit struct {
	key        []byte // nil to split in the middle by size
	generation uint64
}

// unsplittable returns the reason why a range can never be split, or "".
func (r *Replica) unsplittable(s *state) string {
	switch {
	case r.isKeyspace():
		return reasonKeyspace
	case r.id == 1 && !r.holdsSessionsToo(s):
		return reasonSystemRange
	}
	return ""
}

// limits returns the configured limits in the units of rates, with +Inf for no limit.
func (c *Config) limits() (cpu, operations float64) {
	cpu, operations = math.Inf(1), math.Inf(1)
	if c.LoadSplitCPU >= 0 {
		cpu = float64(c.LoadSplitCPU) / float64(time.Microsecond)
	}
	if c.LoadSplitOps >= 0 {
		operations = c.LoadSplitOps
	}
	return cpu, operations
}

// updateHeat updates the load-splitting state of a new sample. It returns a split if one is due, at
// most once per loadSplitPause. It runs on the goroutine that calls Maintain.
func (r *Replica) updateHeat(w *loadSample, s *state) *loadSplit {
	h, load := &w.heat, w.load()
	cpu, operations := r.table.cfg.limits()
	if h.hot {
		cpu, operations = coolPart*cpu, coolPart*operations
	}
	byCPU := load.cpu > cpu
	switch {
	case !byCPU && load.operations() <= operations:
		*h = heat{notBefore: h.notBefore}
		return nil
	case !h.hot:
		h.hot, h.since = true, w.at
		if h.reason = r.unsplittable(s); h.reason != "" {
			return nil
		}
		h.sample(r.id, w)
		return nil
	case h.keys == nil || w.at-h.began < hotFor || w.at < h.notBefore:
		return nil
	}
	c := h.keys.Choose(func(key []byte) bool {
		return s.desc.Holds(key) && !bytes.Equal(key, s.desc.GetStart())
	}, byCPU)
	if why := r.unsplittable(s); why != "" {
		h.reason = why
		return nil
	}
	if r.id == 1 {
		h.notBefore = w.at + loadSplitPause
		return &loadSplit{generation: s.desc.GetGeneration()}
	}
	if c.Undecided {
		return nil
	}
	h.sample(r.id, w)
	if c.Middle && s.size() < minMiddleSplit {
		c.Reason = splitkey.ReasonStraddle
	}
	if c.Reason != "" {
		h.reason = c.Reason
		return nil
	}
	h.notBefore = w.at + loadSplitPause
	return &loadSplit{key: c.Key, generation: s.desc.GetGeneration()}
}

// sample starts sampling request keys.
func (h *heat) sample(id ids.RangeID, w *loadSample) {
	h.keys = splitkey.New(uint64(id)*golden^uint64(w.at), w.load().operations())
	h.began = w.at
}

// beginLoadSplit hands a split to the Raft worker. If the inbox is full or the range has changed,
// the split is dropped and reconsidered at a later sample.
func (r *Replica) beginLoadSplit(l *loadSplit) {
	_ = r.enqueue(multiraft.TaskFunc(func() {
		r.startSplit(l.key, l.generation, 0, r.loadSplitEnded(r.load.current.Load().load()))
	}), len(l.key))
}

func (r *Replica) loadSplitEnded(load rates) func(_, _ *metapb.RangeDescriptor, _ error) {
	log := r.table.cfg.Logger
	return func(_, right *metapb.RangeDescriptor, err error) {
		if err == nil {
			r.table.dirty.loadSplits.Add(1)
			log.Info("split a range because of its load", "range", r.id,
				"right", ids.RangeID(right.GetRangeId()), "operations", int64(load.operations()),
				"cpu", time.Duration(load.cpu*float64(time.Microsecond)))
			return
		}
		because := ""
		switch {
		case errors.Is(err, ErrNoID):
			because = reasonNoID
		case errors.Is(err, ErrNoSplitKey), errors.Is(err, ErrRefused):
			because = reasonRefused
		}
		r.setNoSplitReason(because)
		log.Debug("cannot split a hot range", "range", r.id, "error", err)
	}
}

// setNoSplitReason records why a split failed, if the range is still hot.
func (r *Replica) setNoSplitReason(because string) {
	for {
		w := r.load.current.Load()
		if w == nil || !w.heat.hot {
			return
		}
		next := *w
		next.heat.reason = because
		if r.load.current.CompareAndSwap(w, &next) {
			return
		}
	}
}

// LoadSplits returns the number of load-based splits led by this node. It is safe for concurrent
// use.
func (t *Table) LoadSplits() uint64 { return t.dirty.loadSplits.Load() }

// Merges returns the number of merges completed by this node as leader. It is safe for concurrent
// use.
func (t *Table) Merges() uint64 { return t.dirty.merges.Load() }
