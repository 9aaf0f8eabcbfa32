package sim

import (
	"bytes"
	"fmt"
	"slices"
	"sort"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// tiles tracks the cluster's ranges through the newest descriptors that any replica has ever
// applied. An applied descriptor is committed, so it stays valid even if that replica loses it in a
// crash. The newest descriptors must always cover the keyspace without gaps or overlaps, because
// splits and merges change both ranges atomically.
type tiles struct {
	sim        *Sim
	list       []*metapb.RangeDescriptor // newest descriptors in key order; initially empty
	known      map[version]string        // every descriptor seen, as text
	highest    map[ids.RangeID]uint64    // highest generation of each range
	absorbedBy map[ids.RangeID]*merged   // absorbed ranges
	frozen     map[ids.RangeID]*freeze   // currently frozen ranges
}

// version identifies one descriptor of a range.
type version struct {
	id  ids.RangeID
	gen uint64
}

// merged records that a range was absorbed by its left neighbour, which owns its keys as of
// generation gen.
type merged struct {
	by   ids.RangeID
	gen  uint64
	last uint64 // last generation of the absorbed range
}

// freeze describes a range that is frozen for a merge. Any request that arrives after the freeze
// has a timestamp above stamp.
type freeze struct {
	start []byte
	gen   uint64
	stamp hlc.Timestamp // highest timestamp issued by any node at the time
	term  ids.Term      // term of the freeze, or a later one
}

func newTiles(s *Sim) *tiles {
	return &tiles{
		sim: s, known: map[version]string{}, highest: map[ids.RangeID]uint64{},
		absorbedBy: map[ids.RangeID]*merged{}, frozen: map[ids.RangeID]*freeze{},
	}
}

// checkNode reads the descriptors that a node has applied, after each Raft worker pass. It finds
// the replicas by looking up the start keys of known ranges. A replica has an unknown start key
// only if it is the right half of a split that this node is the first to apply. Both halves are
// applied together, so that replica is found at the left half's end key.
func (c *tiles) checkNode(n *node) {
	if n.known == nil {
		for _, r := range n.replicas() { // the process has just started
			c.see(n, r.Descriptor)
		}
		n.known = []*metapb.RangeDescriptor{}
		c.checkCoverage(n)
	}
	at, count, same := []byte{kv.SystemPrefix}, 0, true
	next := 0
	for bytes.Compare(at, []byte{kv.EndPrefix}) < 0 {
		d, _, here := n.table.Route(at)
		if here {
			if count >= len(n.known) || !n.sameDescriptor(n.known[count], d) {
				n.known = append(n.known[:count], d)
				same = false
			}
			count++
			at = d.End
			continue
		}
		for next < len(c.list) && bytes.Compare(c.list[next].Start, at) <= 0 {
			next++
		}
		if next == len(c.list) {
			break
		}
		at = c.list[next].Start
	}
	if len(n.known) != count {
		n.known, same = n.known[:count], false
	}
	if same {
		return
	}
	for _, d := range n.known {
		c.see(n, d)
	}
	c.checkCoverage(n)
}

// sameDescriptor reports whether a replica's descriptor is unchanged. That of a dormant replica is
// decoded for each lookup.
func (n *node) sameDescriptor(old, d *metapb.RangeDescriptor) bool {
	return old == d || old.RangeId == d.RangeId && old.Generation == d.Generation &&
		n.table.MarkOf(rangeOf(d)) != ""
}

// see checks an applied descriptor against those seen earlier, and records it.
func (c *tiles) see(n *node, d *metapb.RangeDescriptor) {
	id := ids.RangeID(d.RangeId)
	v := version{id, d.Generation}
	words := describe(d)
	if was, ok := c.known[v]; ok {
		if was != words {
			c.sim.fail("%s has %s at generation %d as %s, another replica as %s",
				n, id, d.Generation, words, was)
		}
		return
	}
	c.known[v] = words
	if o := c.absorbedBy[id]; o != nil && d.Generation > o.last {
		c.sim.fail("%s was absorbed by %s at generation %d, but is at generation %d on %s",
			id, o.by, o.gen, d.Generation, n)
	}
	if d.Generation > c.highest[id] {
		c.highest[id] = d.Generation
		c.trackMerge(n, d)
	}
	c.overlay(n, d)
}

// trackMerge follows a range through the phases of a merge.
func (c *tiles) trackMerge(n *node, d *metapb.RangeDescriptor) {
	id := ids.RangeID(d.RangeId)
	switch d.GetMerge().GetPhase() {
	case metapb.MergePhase_MERGE_PHASE_FROZEN:
		c.sim.count("merge_freezes")
		f := &freeze{
			start: d.Start, gen: d.Generation,
			stamp: max(c.sim.checker.lease.stamp, n.clock.Peek()),
		}
		if r, err := n.store.State().Replica(id); err == nil && r != nil {
			f.term = ids.Term(r.Applied.Term)
		}
		c.frozen[id] = f
		c.sim.faultOnFreeze(d)
		return
	case metapb.MergePhase_MERGE_PHASE_INTENDED:
		c.sim.count("merge_intents")
	case metapb.MergePhase_MERGE_PHASE_ABORTED:
		c.sim.count("merges_aborted")
	}
	if c.frozen[id] != nil {
		c.sim.count("merge_thaws")
		delete(c.frozen, id)
	}
}

// overlay replaces the older descriptors that d overlaps.
func (c *tiles) overlay(n *node, d *metapb.RangeDescriptor) {
	var list []*metapb.RangeDescriptor
	older, newer := 0, 0
	for _, t := range c.list {
		if !overlapping(t, d) {
			list = append(list, t)
			continue
		}
		if t.RangeId != d.RangeId && t.Generation == d.Generation {
			c.sim.fail("r%d %s and, on %s, r%d %s hold the same keys at the same generation",
				t.RangeId, describe(t), n, d.RangeId, describe(d))
		}
		if t.Generation >= d.Generation {
			list = append(list, t)
			newer++
			continue
		}
		older++
		if t.RangeId != d.RangeId && bytes.Compare(t.Start, d.Start) > 0 {
			c.absorbed(n, t, d)
		}
		if bytes.Compare(t.Start, d.Start) < 0 || bytes.Compare(t.End, d.End) > 0 {
			// only partly replaced; keep it until the other half of the split is seen
			list = append(list, t)
		}
	}
	switch {
	case newer > 0 && older > 0:
		c.sim.fail("on %s, r%d %s is newer than only some of the ranges that it overlaps:\n%s",
			n, d.RangeId, describe(d), c.describe())
	case newer == 0:
		list = append(list, d)
		sort.SliceStable(list, func(i, j int) bool {
			return bytes.Compare(list[i].Start, list[j].Start) < 0
		})
	}
	c.list = list
}

// absorbed checks that an absorbed range was frozen for a merge into the range that now owns its
// keys.
func (c *tiles) absorbed(n *node, right, left *metapb.RangeDescriptor) {
	id := ids.RangeID(right.RangeId)
	if c.absorbedBy[id] != nil {
		return
	}
	m := right.GetMerge()
	if m.GetPhase() != metapb.MergePhase_MERGE_PHASE_FROZEN || m.RangeId != left.RangeId {
		c.sim.fail("r%d %s was absorbed on %s by r%d %s without being frozen for it",
			right.RangeId, describe(right), n, left.RangeId, describe(left))
	}
	c.absorbedBy[id] = &merged{
		by: ids.RangeID(left.RangeId), gen: left.Generation, last: right.Generation,
	}
	c.sim.count("merges")
	c.sim.loop.tracef("%s is absorbed by r%d", id, left.RangeId)
}

// checkCoverage verifies that the newest descriptors cover the keyspace.
func (c *tiles) checkCoverage(n *node) {
	if len(c.list) == 0 {
		return
	}
	// A partly replaced descriptor stays in the list until newer ones cover all its keys.
	c.list = slices.DeleteFunc(c.list, func(d *metapb.RangeDescriptor) bool {
		at := d.Start
		for _, t := range c.list {
			if t.Generation > d.Generation && bytes.Compare(t.Start, at) <= 0 &&
				bytes.Compare(t.End, at) > 0 {
				at = t.End
			}
		}
		return bytes.Compare(at, d.End) >= 0
	})
	at := []byte{kv.SystemPrefix}
	for _, d := range c.list {
		if !bytes.Equal(d.Start, at) {
			c.sim.fail("after a pass on %s, the newest descriptors have a gap or overlap at %x:\n%s",
				n, at, c.describe())
			return
		}
		at = d.End
	}
	if !bytes.Equal(at, []byte{kv.EndPrefix}) {
		c.sim.fail("after a pass on %s, the keyspace ends at %x:\n%s", n, at, c.describe())
	}
}

func (c *tiles) describe() string {
	var b strings.Builder
	for _, d := range c.list {
		fmt.Fprintf(&b, "  r%d %s\n", d.RangeId, describe(d))
	}
	return b.String()
}

func overlapping(a, b *metapb.RangeDescriptor) bool {
	return bytes.Compare(a.Start, b.End) < 0 && bytes.Compare(b.Start, a.End) < 0
}

// served checks a read that is about to be served. A frozen or absorbed range serves only reads
// admitted before the freeze, which are at or below its stamp.
func (c *tiles) served(n *node, id ids.RangeID, ts hlc.Timestamp) {
	f := c.frozen[id]
	if f == nil || f.thawed(n, id) {
		return
	}
	if ts > f.stamp {
		c.sim.fail("%s served a read of %s at %d, but the range %s", n, id, ts, c.fate(id))
		return
	}
	c.sim.count("reads_let_in_before_a_freeze")
}

// wrote checks an evaluated write. A leader from an earlier term is exempt, because it may not know
// that it was deposed.
func (c *tiles) wrote(n *node, id ids.RangeID, term ids.Term) {
	if f := c.frozen[id]; f != nil && term >= f.term && !f.thawed(n, id) {
		c.sim.fail("%s evaluated a write to %s in term %d, but the range %s", n, id, term, c.fate(id))
	}
}

// thawed reports whether a node's replica has thawed during the current pass.
func (f *freeze) thawed(n *node, id ids.RangeID) bool {
	d, _, ok := n.table.Route(f.start)
	return ok && ids.RangeID(d.RangeId) == id && d.Generation > f.gen
}

func (c *tiles) fate(id ids.RangeID) string {
	f := c.frozen[id]
	if o := c.absorbedBy[id]; o != nil {
		return fmt.Sprintf("was absorbed by %s at generation %d", o.by, o.gen)
	}
	return fmt.Sprintf("was frozen for a merge by timestamp %d in term %d", f.stamp, f.term)
}

// replicas returns the replicas in a node's store, except absorbed ones whose groups are about to
// be removed.
func (n *node) replicas() []*store.ReplicaState {
	all, err := n.store.State().Replicas()
	if err != nil {
		n.sim.fail("replicas of %s: %v", n, err)
	}
	return slices.DeleteFunc(all, func(r *store.ReplicaState) bool {
		id := ids.RangeID(r.Descriptor.RangeId)
		if n.sim.checker.tiles.absorbedBy[id] == nil && r.Descriptor.Merge == nil {
			return false
		}
		next, err := n.store.Log().Tombstone(id)
		return err == nil && next == ids.EveryReplica
	})
}

// overlapsOthers reports whether the node has replicas of other ranges within a descriptor's span.
func (n *node) overlapsOthers(d *metapb.RangeDescriptor) bool {
	return slices.ContainsFunc(n.replicas(), func(r *store.ReplicaState) bool {
		return r.Descriptor.RangeId != d.RangeId && overlapping(r.Descriptor, d)
	})
}
