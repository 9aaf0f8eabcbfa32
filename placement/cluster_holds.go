package placement

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// The holds go into every reply, so they are cached for heldEvery, and limited to maxScanHolds.
	heldEvery    = 100 * time.Millisecond
	maxScanHolds = 64
)

// scanHolds returns the history that long scans hold in the cluster. A node's last report stays
// valid until the node is declared dead; by then its clients have moved to other nodes, which
// report the holds. The result must not be modified.
func (c *cluster) scanHolds() []*metapb.ScanHold {
	if c.heldAt != 0 && c.now-c.heldAt < heldEvery {
		return c.held
	}
	c.held, c.heldAt = nil, c.now
	for _, id := range c.order {
		if n := c.nodes[id]; n.phase > phaseDead {
			for _, h := range n.held {
				c.held = metapb.AddScanHold(c.held, h, maxScanHolds)
			}
		}
	}
	return c.held
}

// describeScanHolds names ranges instead of keys, because every user may see the status.
func (d *Driver) describeScanHolds() (list []*adminpb.HeldHistory) {
	dir := d.cluster.dir
	for _, h := range d.cluster.scanHolds() {
		held := &adminpb.HeldHistory{AgeMillis: d.age(hlc.Timestamp(h.Timestamp).Wall())}
		if len(h.End) > 0 {
			dir.overlapped(h.Start, h.End, func(r *rangeState) bool {
				held.FirstRange = uint64(r.id())
				return false
			})
			if last := dir.before(h.End); last != nil {
				held.LastRange = uint64(last.id())
			}
		}
		list = append(list, held)
	}
	return list
}
