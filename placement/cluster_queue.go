package placement

import (
	"cmp"

	"github.com/tidwall/btree"
)

// Three queues order the ranges that need a change, most at risk first:
//
//   - repairQueue has all of them.
//   - checkQueue has those that were not checked since the last event that could unblock them.
//   - awaitsSender has, by leader, those that were checked and found it at its snapshot limit.
//
// An entry is either one range, or a cursor that stands for the ranges of a replica set from a
// position onward. repairQueue has exactly one cursor for each set. pop takes ranges from a cursor
// one at a time, in the order that they would have as separate entries.
//
// When a set's health or waiting times change, a new cursor for all its ranges enters checkQueue.
// Its older entries are then obsolete, and pop or the next wake discards them.

// repairItem is an entry in one of the queues. Ranges that one more failure would make unavailable
// sort first, then those that have waited longest.
type repairItem struct {
	need      need
	tolerates uint8
	member
	set uint64 // the ID of a cursor's set, or 0 for a single range
}

// repairOrder puts a cursor before the single range at its position, so that a range which is
// queued in both ways is popped once.
func repairOrder(a, b repairItem) bool {
	return cmp.Or(cmp.Compare(a.need, b.need), cmp.Compare(a.tolerates, b.tolerates),
		cmp.Compare(a.since, b.since), cmp.Compare(a.id, b.id), cmp.Compare(b.set, a.set)) < 0
}

func newRepairQueue() *btree.BTreeG[repairItem] {
	return btree.NewBTreeGOptions(repairOrder, btree.Options{NoLocks: true})
}

// repairItem returns the entry for r alone.
func (r *rangeState) repairItem() repairItem {
	s, since := r.set, r.since
	if since == never {
		since = s.since
	}
	return repairItem{s.health.need, s.health.tolerates, member{since, r.id()}, 0}
}

// rest returns the cursor for the ranges that follow r in its set.
func (r *rangeState) rest() repairItem {
	w := r.repairItem()
	if w.id, w.set = w.id+1, r.set.id; w.id == 0 { // carry, or the cursor would start over
		w.since++
	}
	return w
}

// wake schedules a recheck of the whole repair queue after a node change. The B-tree copy is
// copy-on-write, so this is cheap.
func (c *cluster) wake() {
	c.checkQueue = c.repairQueue.Copy()
	c.awaitsSender.Clear()
}

// pop removes and returns the first range of a queue, or nil if none has at least the given
// urgency. It skips busy ranges, which are reviewed when their operator ends.
func (c *cluster) pop(queue *btree.BTreeG[repairItem], urgency need) *rangeState {
	for {
		w, ok := queue.Min()
		if !ok || w.need > urgency {
			return nil
		}
		queue.Delete(w)
		if w.set != 0 {
			c.advanceCursor(queue, w)
		} else if r := c.dir.byID[w.id]; r != nil && r.repairItem() == w && !c.busy(w.id) {
			return r
		}
	}
}

// advanceCursor queues the first range of a cursor, and a cursor for the rest.
func (c *cluster) advanceCursor(queue *btree.BTreeG[repairItem], w repairItem) {
	s, ok := c.sets.Get(w.set)
	if !ok || s.health.need != w.need || s.health.tolerates != w.tolerates {
		return
	}
	if first, ok := s.next(w.member); ok {
		r := c.dir.byID[first.id]
		queue.Set(r.repairItem())
		queue.Set(r.rest())
	}
}

// nextToCheck pops the next range from the check queue. While reviews are pending it returns only
// urgent ranges; see sweep.
func (c *cluster) nextToCheck() *rangeState {
	if c.sweep.behind() {
		return c.pop(c.checkQueue, needUrgent)
	}
	return c.pop(c.checkQueue, needNothing)
}

// maxAwaiting limits the ranges that are checked only to wait for the same sender. At the limit,
// the rest of a set waits as one cursor. It is more than a node can send at once.
const maxAwaiting = 64

// awaitSender keeps a range out of the check queue until its leader may send a snapshot. The repair
// queue has each dead node's ranges together, and they have few leaders, so they would otherwise
// hold up the ranges of all other dead nodes.
func (c *cluster) awaitSender(r *rangeState) {
	queue, ok := c.awaitsSender.Get(r.leader)
	if !ok {
		queue = newRepairQueue()
		c.awaitsSender.Set(r.leader, queue)
	}
	if queue.Set(r.repairItem()); queue.Len() >= maxAwaiting {
		if rest, ok := c.checkQueue.Delete(r.rest()); ok {
			queue.Set(rest)
		}
	}
}

func (c *cluster) stopAwaitingSender(r *rangeState) {
	if queue, ok := c.awaitsSender.Get(r.set.leader); ok {
		if queue.Delete(r.repairItem()); queue.Len() == 0 {
			c.awaitsSender.Delete(r.set.leader)
		}
	}
}

// resumeSenders returns as many waiting ranges to the check queue as their leaders can send, most
// at risk first. REQUIRES: influence is up to date.
func (c *cluster) resumeSenders() {
	senders, queues := c.awaitsSender.KeyValues()
	for i, queue := range queues {
		for range c.node(senders[i]).freeSends() + repairReserve {
			if r := c.pop(queue, needNothing); r != nil {
				c.checkQueue.Set(r.repairItem())
			}
		}
		if queue.Len() == 0 {
			c.awaitsSender.Delete(senders[i])
		}
	}
}
