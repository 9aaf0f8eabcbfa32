package placement

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// marksPerPart is small, so that a full report of marks has several parts.
const marksPerPart = 4

// simMarks holds a node's dormant replicas, and the state of their reports.
type simMarks struct {
	marks  map[ids.RangeID]dormant.Mark
	queued map[ids.RangeID]dormant.Mark // unreported changes; "" for a replica without a leader

	wantMarks, withMarks bool // for the next full report, and for the current one
	part                 uint32
	from                 ids.RangeID // where the next part begins
}

func newSimMarks() simMarks {
	return simMarks{
		marks: map[ids.RangeID]dormant.Mark{}, queued: map[ids.RangeID]dormant.Mark{}, wantMarks: true,
	}
}

func markOf(d *metapb.RangeDescriptor, term uint64, leader ids.NodeID, bytes int64) dormant.Mark {
	return (&dormant.Contents{
		Header:     dormant.Header{Term: ids.Term(term), Index: 9, Leader: leader},
		Descriptor: d, Stats: &metapb.RangeStats{ValueBytes: bytes, LiveBytes: bytes},
	}).Encode()
}

// sleepIfIdle loads the replicas that r's leader reaches, or lets them sleep.
func (w *world) sleepIfIdle(r *simRange) {
	id := ids.RangeID(r.desc.GetRangeId())
	if w.sleepAfter == 0 || !w.isUp(uint64(r.leader)) {
		return
	}
	r.asleep = id != systemRange && w.now-r.usedAt >= w.sleepAfter &&
		len(r.voters()) == len(r.desc.GetReplicas()) && len(r.halted) == 0
	for _, p := range r.desc.GetReplicas() {
		switch n := w.node(ids.NodeID(p.GetNodeId())); {
		case !n.up:
		case r.asleep:
			n.marks[id] = markOf(r.desc, r.term, r.leader, r.bytes)
			n.queued[id] = n.marks[id]
		default:
			delete(n.marks, id)
		}
	}
	if r.asleep {
		r.leader = 0
	}
}

// load loads a node's dormant replicas of some ranges. A member campaigns, and any other replica
// is removed.
func (w *world) load(n *simNode, ranges ...uint64) {
	for _, number := range ranges {
		id := ids.RangeID(number)
		if n.marks[id] == "" {
			continue
		}
		delete(n.marks, id)
		w.woken++
		r := w.ranges[id]
		if r == nil || !r.asleep || r.desc.ReplicaOn(uint64(n.id)) == nil {
			continue
		}
		r.asleep, r.leader, r.term = false, n.id, r.term+1
		if w.live(r); r.leader == 0 {
			n.queued[id] = ""
		}
		w.markDirty(r)
	}
}

// use sends a write to a range.
func (w *world) use(id ids.RangeID) {
	r := w.ranges[id]
	for _, v := range r.voters() {
		if r.asleep && w.isUp(v) {
			w.load(w.node(ids.NodeID(v)), uint64(id))
		}
	}
	r.usedAt = w.now
}

// restart starts a new incarnation of a node, which has lost the marks of some ranges.
func (w *world) restart(n *simNode, lost ...ids.RangeID) {
	marks := n.marks
	n.desc, n.simMarks = proto.CloneOf(n.desc), newSimMarks()
	n.desc.Life++
	n.up, n.full, n.started, n.marks = true, true, w.now, marks
	for _, id := range lost {
		delete(marks, id)
	}
}

// fillMarks adds the marks to a report. Unless that is answered, a full report starts over.
func (w *world) fillMarks(n *simNode, msg *metapb.NodeReport) {
	msg.Dormancy = &metapb.Dormancy{Dormant: uint32(len(n.marks))}
	for _, id := range slices.Sorted(maps.Keys(n.queued)) {
		if m := n.queued[id]; m == "" {
			msg.Unmarked = append(msg.Unmarked, uint64(id))
		} else {
			msg.Marks = append(msg.Marks, []byte(m))
		}
	}
	if msg.Part, n.part = n.part, 0; msg.Part == 0 {
		n.withMarks, n.from = n.full && n.wantMarks, 0
		w.listings += boolToInt(n.withMarks)
	}
	if msg.WithMarks = n.withMarks; !n.withMarks {
		return
	}
	for _, id := range slices.Sorted(maps.Keys(n.marks)) {
		if msg.More = len(msg.AllMarks) == marksPerPart; msg.More {
			return
		} else if id >= n.from {
			msg.AllMarks, n.from = append(msg.AllMarks, []byte(n.marks[id])), id+1
		}
	}
}

func (w *world) marksAnswered(n *simNode, msg *metapb.NodeReport, reply *metapb.NodeReportReply) {
	clear(n.queued)
	if n.wantMarks = reply.GetWantMarks(); msg.More {
		n.part = msg.Part + 1
	}
	w.load(n, reply.GetWake()...)
}

// allAsleep reports whether every user range sleeps, and the driver has nothing to do or report.
func (w *world) allAsleep() bool {
	for id, r := range w.ranges {
		if id != systemRange && !r.asleep {
			return false
		}
	}
	s := w.status()
	return int(s.GetDormant()) == len(w.ranges)-1 && s.GetTolerates() > 0 &&
		len(s.GetProblems()) == 0 && s.GetOperators() == 0
}

// fallAsleep lets all user ranges sleep.
func (w *world) fallAsleep() *world {
	w.t.Helper()
	w.sleepAfter = 3 * time.Second
	w.runUntil(time.Minute, "all ranges sleep", w.allAsleep)
	w.run(2 * presumeFor)
	return w
}

// checkMarks checks that the running members of the cluster have exactly the current marks.
func (w *world) checkMarks() {
	w.t.Helper()
	for _, n := range w.nodes {
		if !n.up || w.node(w.driver).d.cluster.node(n.id).gone() {
			continue
		}
		got, want := map[ids.RangeID]ids.Term{}, map[ids.RangeID]ids.Term{}
		for id, m := range n.marks {
			got[id] = m.Header().Term
		}
		for id, r := range w.ranges {
			if r.asleep && r.desc.ReplicaOn(uint64(n.id)) != nil {
				want[id] = ids.Term(r.term)
			}
		}
		if !maps.Equal(got, want) {
			w.t.Fatalf("%v has marks of the terms %v, want %v", n.id, got, want)
		}
	}
}

// verifyDormant recomputes the counters and indexes of dormant ranges.
func verifyDormant(t testing.TB, c *cluster) {
	t.Helper()
	var available, stranded, doubtful int
	confirmed, unconfirmed := map[*node]int{}, map[*node]int{}
	waking, strandedSets := map[ids.NodeID][]uint64{}, []uint64{}
	for id, r := range c.dir.byID {
		if r.doubted&^r.confirmed != 0 || !r.dormant && r.confirmed != 0 ||
			r.dormant && r.bitOf(r.leader) == 0 {
			t.Fatalf("%v has the state %+v and the leader %v", id, r.sleep, r.leader)
		}
		if !r.dormant {
			continue
		}
		var live, agreeing int
		for i, p := range r.desc.GetReplicas() {
			n, bit := c.nodes[ids.NodeID(p.GetNodeId())], int(r.confirmed>>i&1)
			confirmed[n], unconfirmed[n] = confirmed[n]+bit, unconfirmed[n]+boolToInt(!n.confirms(r))
			live, agreeing = live+boolToInt(n.phase >= phaseLive), agreeing+boolToInt(n.confirms(r))
		}
		if doubtful += boolToInt(agreeing <= voters(r)/2); min(live, agreeing) > voters(r)/2 {
			available++
		} else {
			stranded, strandedSets = stranded+1, append(strandedSets, r.set.id)
		}
		waker := c.assessSleep(r).waker
		waking[waker] = append(waking[waker], r.set.id)
	}
	distinct := func(all []uint64) []uint64 { return slices.Compact(slices.Sorted(slices.Values(all))) }
	got := fmt.Sprint(c.dormant, c.stranded, c.doubtful, c.strandedSets.Keys())
	if want := fmt.Sprint(available, stranded, doubtful, distinct(strandedSets)); got != want {
		t.Fatalf("dormant, stranded, doubtful and the stranded sets are %s, want %s", got, want)
	}
	for id, n := range c.nodes {
		if m := &n.marks; m.confirmed != confirmed[n] || m.unconfirmed != unconfirmed[n] ||
			!slices.Equal(m.waking.Keys(), distinct(waking[id])) {
			t.Fatalf("%v has %d confirmed, %d unconfirmed and wakes %v; want %d, %d and %v", id, m.confirmed,
				m.unconfirmed, m.waking.Keys(), confirmed[n], unconfirmed[n], distinct(waking[id]))
		}
	}
}
