package placement

import (
	"time"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// load is the resource usage that ranges impose on a node. It uses integers so that additions and
// subtractions cancel exactly. bytes and applied are charged to every replica; the other fields are
// per-second rates charged only to the leader.
type load struct {
	bytes   int64
	applied int64 // bytes written per second, which every replica applies

	cpu                   int64 // microseconds
	writeBytes, readBytes int64
	writes, reads         int64 // operations
}

func (l *load) add(o load) {
	l.bytes += o.bytes
	l.applied += o.applied
	l.cpu += o.cpu
	l.writeBytes += o.writeBytes
	l.readBytes += o.readBytes
	l.writes += o.writes
	l.reads += o.reads
}

// held returns the part of a range's load that is charged to every replica.
func (l load) held() load { return load{bytes: l.bytes, applied: l.applied} }

// led returns the part of a range's load that is charged only to the leader.
func (l load) led() load { l.bytes, l.applied = 0, 0; return l }

func (l load) negative() load {
	return load{-l.bytes, -l.applied, -l.cpu, -l.writeBytes, -l.readBytes, -l.writes, -l.reads}
}

// max returns the field-wise maximum.
func (l load) max(o load) load {
	return load{max(l.bytes, o.bytes), max(l.applied, o.applied), max(l.cpu, o.cpu),
		max(l.writeBytes, o.writeBytes), max(l.readBytes, o.readBytes),
		max(l.writes, o.writes), max(l.reads, o.reads)}
}

// ignoreSmallDrops returns l, but keeps the previous value of any field that dropped by 25% or
// less. Leaders do not report changes that small, so a new leader's last report may be up to 25%
// too low. Without this correction, a range's load would appear to shrink after every move.
func (l load) ignoreSmallDrops(before load) load {
	either := func(now, before int64) int64 {
		if now < before && now >= before*3/4 {
			return before
		}
		return now
	}
	return load{l.bytes, either(l.applied, before.applied), either(l.cpu, before.cpu),
		either(l.writeBytes, before.writeBytes), either(l.readBytes, before.readBytes),
		either(l.writes, before.writes), either(l.reads, before.reads)}
}

// loadOf extracts the load from a range report.
func loadOf(f *metapb.RangeFact) load {
	return load{
		bytes:      f.GetStats().GetKeyBytes() + f.GetStats().GetValueBytes(),
		applied:    int64(f.GetWriteBytesPerSecond()),
		cpu:        int64(f.GetCpuMicrosPerSecond()),
		writeBytes: int64(f.GetWriteBytesPerSecond()),
		readBytes:  int64(f.GetReadBytesPerSecond()),
		writes:     int64(f.GetWritesPerSecond()),
		reads:      int64(f.GetReadsPerSecond()),
	}
}

// projectedLoad returns n's load once the running operators have finished.
func (n *node) projectedLoad() load {
	l := n.load
	l.add(n.pending.load)
	return l
}

// A range is warm if its load reaches these thresholds. The load schedulers search the sets of warm
// ranges, whose size is bounded by the hardware: at most 64,000 entries on 64 cores.
const (
	warmCPU     = 1000      // on the leader, in microseconds per second
	warmApplied = 128 << 10 // on any replica, in bytes per second
)

// warmth is an entry in a warmSet.
type warmth struct {
	load int64
	id   ids.RangeID
}

// warmSet is a set of ranges ordered by load. The zero value is empty.
type warmSet struct{ set *btree.BTreeG[warmth] }

func (w *warmSet) change(entry warmth, sign int64) {
	if w.set == nil {
		w.set = btree.NewBTreeGOptions(func(a, b warmth) bool {
			return a.load < b.load || a.load == b.load && a.id < b.id
		}, btree.Options{NoLocks: true})
	}
	if sign > 0 {
		w.set.Set(entry)
	} else {
		w.set.Delete(entry)
	}
}

// descend visits the entries with a load up to limit, in descending order.
func (w *warmSet) descend(limit int64, visit func(warmth) bool) {
	if w.set != nil {
		w.set.Descend(warmth{limit, ^ids.RangeID(0)}, visit)
	}
}

// weigh adds r to (sign 1) or subtracts it from (sign -1) the load totals and warm sets of its
// nodes, and the size of its replica set. It is called before and after every change to r's
// replicas, leader or load, so the totals never need to be recomputed.
func (c *cluster) weigh(r *rangeState, sign int64) {
	held, led := r.load.held(), r.load.led()
	if sign < 0 {
		held, led = held.negative(), led.negative()
	}
	for _, p := range r.desc.GetReplicas() {
		n := c.node(ids.NodeID(p.GetNodeId()))
		n.load.add(held)
		n.behind += sign * r.lagOf(p)
		if r.load.applied >= warmApplied {
			n.sched.writeHeavy.change(warmth{r.load.applied, r.id()}, sign)
		}
	}
	if s := r.set; s != nil {
		s.bytes += held.bytes
		c.missing += s.health.missing * held.bytes
	}
	c.sched.loadsMoved = true
	if r.leader != 0 {
		n := c.node(r.leader)
		n.load.add(led)
		if r.load.cpu >= warmCPU {
			n.sched.warm.change(warmth{r.load.cpu, r.id()}, sign)
		}
	}
	if sign > 0 {
		c.trackMisplacedLeader(r)
	} else {
		c.sched.misplacedLeaders.Delete(r.id())
	}
}

// meterWarmup is how long a range keeps its previous load, if higher, after a leader change. A new
// leader measures load from zero over a window of about ten seconds, so its node would otherwise
// appear idle and receive more ranges, which would all have to move again.
const meterWarmup = 20 * time.Second

// warmup tracks a range whose new leader is still measuring its load.
type warmup struct {
	until     time.Duration
	reported  load // latest load from the new leader
	hasReport bool
}

// warmupEnd is an entry in the warm-up queue. The queue is in time order because all warm-ups are
// equally long.
type warmupEnd struct {
	id    ids.RangeID
	until time.Duration
}

// startWarmup starts r's warm-up. It is called after every leader change.
func (c *cluster) startWarmup(r *rangeState) {
	if r.leader == 0 || r.load.led() == (load{}) {
		return
	}
	until := c.now + meterWarmup
	if c.sched.warmups == nil {
		c.sched.warmups = make(map[ids.RangeID]warmup)
	}
	c.sched.warmups[r.id()] = warmup{until: until}
	c.sched.warmupQueue = append(c.sched.warmupQueue, warmupEnd{r.id(), until})
}

// effectiveLoad returns the load to assume for r, given its leader's report.
func (c *cluster) effectiveLoad(r *rangeState, f *metapb.RangeFact) load {
	notified := loadOf(f)
	s, ok := c.sched.warmups[r.id()]
	if !ok {
		return notified
	}
	s.reported, s.hasReport = notified, true
	c.sched.warmups[r.id()] = s
	kept := r.load
	kept.bytes = notified.bytes // use the reported size, which is accurate immediately
	return notified.max(kept)
}

// maxWarmupsEnded limits the warm-ups ended per Step. A third of all ranges may change leader
// within one second.
const maxWarmupsEnded = 8192

// endWarmups switches ranges whose warm-up is over to their reported load. Ranges beyond the limit
// remain in warm-up until a later Step.
func (c *cluster) endWarmups() {
	s := &c.sched
	for range maxWarmupsEnded {
		if len(s.warmupQueue) == 0 || s.warmupQueue[0].until > c.now {
			return
		}
		due := s.warmupQueue[0]
		s.warmupQueue = s.warmupQueue[1:]
		now, ok := s.warmups[due.id]
		if !ok || now.until != due.until {
			continue // the leader changed again
		}
		delete(s.warmups, due.id)
		if r := c.dir.byID[due.id]; r != nil && now.hasReport {
			c.weigh(r, -1)
			r.load = now.reported.ignoreSmallDrops(r.load)
			c.weigh(r, +1)
		}
	}
}
