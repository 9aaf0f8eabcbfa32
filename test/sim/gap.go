package sim

import (
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

// gap describes a disk rollback that no node can detect. Two conditions must hold. First, the
// rollback is so short that no peer has received a store position above the restored one. Second,
// for some range that lost log entries, the leader to which those entries were acknowledged has
// exited.
type gap struct {
	position uint64                  // store position after the rollback
	led      map[ids.RangeID]process // leaders of the truncated ranges; zero if there was none
}

// progress is a store's position at a point in time.
type progress struct {
	at       time.Duration
	position uint64
}

// leaders returns the process that leads each range.
func (s *Sim) leaders() map[ids.RangeID]process {
	led := map[ids.RangeID]process{}
	for _, n := range s.machines {
		if !n.alive || n.table == nil {
			continue
		}
		for _, f := range n.table.Reports() {
			led[ids.RangeID(f.Descriptor_.RangeId)] = n.process()
		}
	}
	return led
}

// findGap compares a disk with the older copy that replaces it, and records which ranges lose log
// entries. It returns nil if the store itself detects the rollback.
func (w *rollback) findGap(
	held, back *vfs.MemFS, keys encfs.Keys, leaders map[ids.RangeID]process,
) *gap {
	_, before, err := readLogs(held, keys)
	if err != nil {
		w.sim.fail("read the disk before its rollback: %v", err)
		return nil
	}
	position, after, err := readLogs(back, keys)
	if err != nil {
		return nil
	}
	g := &gap{position: position, led: map[ids.RangeID]process{}}
	for id, last := range before {
		if after[id] < last {
			g.led[id] = leaders[id]
		}
	}
	return g
}

// explains reports whether the rollback meets the conditions under which data loss is undetectable.
func (g *gap) explains(w *rollback) bool {
	if g == nil || w.seen > g.position {
		return false
	}
	// time for a position report to arrive
	instant := rpc.PositionInterval + 4*w.sim.net.profile.max
	for _, p := range w.positions {
		if p.position > g.position && w.acked > p.at+instant {
			return false
		}
	}
	for _, p := range g.led {
		if p.n == nil || p != p.n.process() {
			return true
		}
	}
	return false
}

// readLogs returns a store's position and each log's last index, from a copy of the disk.
func readLogs(
	disk *vfs.MemFS, keys encfs.Keys,
) (position uint64, ends map[ids.RangeID]uint64, err error) {
	s, err := store.Open(store.Options{
		Dir: "store", FS: disk.CrashClone(vfs.CrashCloneCfg{}), Simulated: true, Keys: keys,
		Random: func() uint64 { return 1 },
	})
	if err != nil {
		return 0, nil, fmt.Errorf("open a copy: %w", err)
	}
	defer closeStore(s)
	all, err := s.State().Replicas()
	ends = map[ids.RangeID]uint64{}
	for _, r := range all {
		id := ids.RangeID(r.Descriptor.RangeId)
		log, err := s.Log().Group(id)
		if err != nil {
			return 0, nil, err
		}
		ends[id], _ = log.LastIndex()
	}
	begins := s.IncarnationStarts()
	return begins[len(begins)-1].Position, ends, err
}
