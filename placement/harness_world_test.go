package placement

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// world is a small cluster in virtual time, whose nodes report and whose ranges elect leaders and
// execute commands.
type world struct {
	sorted []ids.RangeID // cache for ids
	t      *testing.T
	rng    *rand.Rand
	now    time.Duration
	kv     *memKV
	nodes  []*simNode
	ranges map[ids.RangeID]*simRange
	driver ids.NodeID // the driver's node
	loss   float64    // probability of losing a report or reply

	executed map[metapb.OrderKind]int
	swaps    int // promotions that also demoted a voter
	refused  int
	sent     int
	config   Config // for future drivers
	lastID   ids.RangeID

	sleepAfter time.Duration // how long a user range is idle before it sleeps; 0 for never
	woken      int           // dormant replicas that commands or replies have loaded
	listings   int           // full reports with marks that nodes have begun
	loseWakes  int           // how many more replies with wakes are lost
}

type simNode struct {
	id         ids.NodeID
	desc       *metapb.NodeDescriptor
	d          *Driver
	up         bool
	full       bool // the next report is full
	next       time.Duration
	dirty      map[ids.RangeID]bool
	noSnaps    bool          // learners here never catch up
	haltsAfter time.Duration // replicas halt after this long on the node; 0 for never
	started    time.Duration
	simMarks
}

type simRange struct {
	desc     *metapb.RangeDescriptor
	leader   ids.NodeID
	term     uint64
	caught   map[uint64]time.Duration // when a learner will have caught up
	notified map[uint64]bool
	vacant   time.Duration // time without a leader
	pairFor  time.Duration // longest time with exactly two voters
	pair     time.Duration

	bytes         int64
	cpu           uint64
	writes, reads float64
	hot           string // reason reported for not splitting a hot range
	halted        []uint64

	asleep bool
	usedAt time.Duration
}

const tick = 100 * time.Millisecond

func newWorld(t *testing.T, seed uint64, userRanges int) *world {
	t.Helper()
	t.Logf("seed %d", seed)
	w := &world{
		t: t, rng: rand.New(rand.NewPCG(seed, 1)), kv: newMemKV(), driver: 1, lastID: 5000,
		ranges: make(map[ids.RangeID]*simRange), executed: make(map[metapb.OrderKind]int),
	}
	w.addRange(1, []byte{0x10}, []byte{0x20})
	for i := range userRanges {
		start := []byte{0x20, byte(i >> 8), byte(i)}
		end := []byte{0x20, byte((i + 1) >> 8), byte(i + 1)}
		if i == 0 {
			start = []byte{0x20}
		}
		if i == userRanges-1 {
			end = []byte{0x21}
		}
		w.addRange(ids.RangeID(i+2), start, end)
	}
	n := w.start(1)
	n.d.SetActive(true, w.now)
	return w
}

func (w *world) addRange(id ids.RangeID, start, end []byte) {
	w.ranges[id] = &simRange{
		desc: &metapb.RangeDescriptor{
			RangeId: uint64(id), Start: start, End: end, Generation: 1, NextReplicaId: 2,
			Replicas: []*metapb.Replica{{NodeId: 1, ReplicaId: 1}},
		},
		leader: 1, term: 1, bytes: 20 << 20,
		caught: make(map[uint64]time.Duration), notified: make(map[uint64]bool),
	}
}

// start adds a node whose store ID is derived from its node ID.
func (w *world) start(id ids.NodeID) *simNode {
	n := &simNode{id: id, up: true, full: true, dirty: make(map[ids.RangeID]bool), started: w.now}
	n.simMarks = newSimMarks()
	n.desc = &metapb.NodeDescriptor{
		NodeId: uint64(id), StoreId: 1000 + uint64(id), Address: fmt.Sprintf("h%d:1", id), Life: 1,
		NewestVersion: newest,
	}
	cfg := w.config
	cfg.Self, cfg.ClusterID, cfg.KV, cfg.DeadAfter = id, 7, w.kv, time.Minute
	n.d = NewDriver(cfg)
	w.nodes = append(w.nodes, n)
	return n
}

// join adds a node through Driver.Join.
func (w *world) join(locality ...string) *simNode {
	w.t.Helper()
	var id ids.NodeID
	store := uint64(1000 + len(w.nodes) + 1)
	w.node(w.driver).d.Join(&adminpb.JoinRequest{
		Node: &metapb.NodeDescriptor{
			StoreId: store, Address: fmt.Sprintf("s%d:1", store), Life: 1, Locality: locality,
			NewestVersion: newest,
		},
	}, func(r *adminpb.JoinReply, err error) {
		if err != nil {
			w.t.Fatal(err)
		}
		id = ids.NodeID(r.GetNodeId())
	})
	n := w.start(id)
	n.desc.StoreId, n.desc.Locality = store, locality
	return n
}

func (w *world) node(id ids.NodeID) *simNode {
	for _, n := range w.nodes {
		if n.id == id {
			return n
		}
	}
	return nil
}

func (w *world) isUp(id uint64) bool { n := w.node(ids.NodeID(id)); return n != nil && n.up }

// moveDriver moves the driver to another node, as if range 1 had a new leader.
func (w *world) moveDriver(to ids.NodeID) {
	w.node(w.driver).d.SetActive(false, w.now)
	w.driver = to
	w.node(to).d.SetActive(true, w.now)
}

func (w *world) run(d time.Duration) {
	for end := w.now + d; w.now < end; w.now += tick {
		w.step()
	}
}

// runUntil advances time until ok returns true, and fails the test if that takes longer than limit.
func (w *world) runUntil(limit time.Duration, what string, ok func() bool) {
	w.t.Helper()
	for end := w.now + limit; w.now < end; w.now += tick {
		w.step()
		if ok() {
			return
		}
	}
	w.dump()
	w.t.Fatalf("timed out after %v waiting for: %s", limit, what)
}

func (w *world) dump() {
	d := w.node(w.driver).d
	w.t.Log(d.Status(w.now))
	for _, id := range w.ids() {
		w.t.Logf("%v leader %v term %d %v", id, w.ranges[id].leader, w.ranges[id].term,
			w.ranges[id].desc.GetReplicas())
	}
	d.cluster.ops.Scan(func(_ uint64, op *operator) bool {
		w.t.Logf("running at %d: %v", op.at, op)
		return true
	})
}

// ids returns the sorted range IDs. It runs on every tick, so it sorts only after a change.
func (w *world) ids() []ids.RangeID {
	removed := func(id ids.RangeID) bool { return w.ranges[id] == nil }
	if len(w.sorted) != len(w.ranges) || slices.ContainsFunc(w.sorted, removed) {
		w.sorted = slices.Sorted(maps.Keys(w.ranges))
	}
	return slices.Clone(w.sorted)
}

func (w *world) step() {
	for _, id := range w.ids() {
		if r := w.ranges[id]; !r.asleep {
			w.live(r)
			w.sleepIfIdle(r)
		}
	}
	for _, n := range w.nodes {
		if n.up {
			n.d.Step(w.now)
		}
	}
	for _, n := range w.nodes {
		if n.up && w.now >= n.next {
			n.next = w.now + 400*time.Millisecond + time.Duration(w.rng.IntN(3))*tick
			w.report(n)
		}
	}
}

// live advances a range's elections and snapshots.
func (w *world) live(r *simRange) {
	voters := r.voters()
	quorum := 0
	for _, v := range voters {
		p := r.desc.ReplicaOn(v)
		if w.isUp(v) && !slices.Contains(r.halted, p.GetReplicaId()) {
			quorum++
		}
	}
	if len(voters) == 2 {
		r.pair += tick
		r.pairFor = max(r.pairFor, r.pair)
	} else {
		r.pair = 0
	}
	if quorum <= len(voters)/2 {
		r.leader = 0
		return
	}
	if r.leader == 0 || !w.isUp(uint64(r.leader)) {
		if r.vacant += tick; r.vacant < time.Second {
			return
		}
		for r.leader = 0; !w.isUp(uint64(r.leader)); {
			r.leader = ids.NodeID(voters[w.rng.IntN(len(voters))])
		}
		r.term++
		w.markDirty(r)
	}
	r.vacant = 0
	for _, p := range r.desc.GetReplicas() {
		id := p.GetReplicaId()
		after := w.node(ids.NodeID(p.GetNodeId())).haltsAfter
		if after > 0 && w.now >= r.caught[id]+after && !slices.Contains(r.halted, id) {
			r.halted = append(r.halted, id)
			w.markDirty(r)
		}
		if at, ok := r.caught[id]; ok && !r.notified[id] && w.now >= at && w.isUp(p.GetNodeId()) &&
			!w.node(ids.NodeID(p.GetNodeId())).noSnaps {
			r.notified[id] = true
			w.markDirty(r)
		}
	}
}

func (r *simRange) voters() []uint64 {
	var voters []uint64
	for _, p := range r.desc.GetReplicas() {
		if p.GetRole() == roleVoter {
			voters = append(voters, p.GetNodeId())
		}
	}
	return voters
}

func (w *world) markDirty(r *simRange) {
	if r.leader != 0 {
		r.usedAt = w.now
		w.node(r.leader).dirty[ids.RangeID(r.desc.GetRangeId())] = true
	}
}

func (w *world) report(n *simNode) {
	msg := &metapb.NodeReport{Node: n.desc, Full: n.full, DiskBytes: 1 << 40,
		DiskFreeBytes: 1 << 39, UptimeSeconds: (w.now - n.started).Seconds()}
	for _, id := range w.ids() {
		r := w.ranges[id]
		for _, p := range r.desc.GetReplicas() {
			if p.GetNodeId() == uint64(n.id) {
				msg.Replicas++
			}
		}
		if r.leader != n.id {
			continue
		}
		msg.Leaders++
		if n.full && n.part == 0 || n.dirty[id] {
			f := &metapb.RangeFact{Descriptor_: r.desc, LeaderNode: uint64(n.id), Term: r.term,
				Stats: &metapb.RangeStats{ValueBytes: r.bytes}, CpuMicrosPerSecond: r.cpu,
				WritesPerSecond: r.writes, ReadsPerSecond: r.reads, HotBecause: r.hot, Halted: r.halted}
			for _, p := range r.desc.GetReplicas() {
				if r.notified[p.GetReplicaId()] && p.GetRole() == roleLearner {
					f.CaughtUp = append(f.CaughtUp, p.GetReplicaId())
				}
			}
			msg.Facts = append(msg.Facts, f)
		}
	}
	w.fillMarks(n, msg)
	driver := w.node(w.driver)
	if !driver.up || w.rng.Float64() < w.loss {
		return
	}
	reply := driver.d.Report(w.now, msg)
	w.sent += len(reply.GetOrders())
	if w.rng.IntN(8) == 0 {
		verify(w.t, driver.d.cluster)
	}
	if w.rng.Float64() < w.loss {
		return // the node must resend everything
	}
	if len(reply.GetWake()) > 0 && w.loseWakes > 0 {
		w.loseWakes--
		return
	}
	clear(n.dirty)
	n.full = msg.More || reply.GetWantFull()
	w.marksAnswered(n, msg, reply)
	for _, o := range reply.GetOrders() {
		w.execute(n, o)
	}
}

func (w *world) allHave(voters int) func() bool {
	return func() bool {
		for _, r := range w.ranges {
			if len(r.voters()) != voters || len(r.desc.GetReplicas()) != voters {
				return false
			}
		}
		return true
	}
}

// spread returns the minimum and maximum leader count among running nodes.
func (w *world) spread() (lowest, highest int) {
	count := make(map[ids.NodeID]int)
	for _, r := range w.ranges {
		count[r.leader]++
	}
	lowest = len(w.ranges)
	for _, n := range w.nodes {
		if n.up {
			lowest, highest = min(lowest, count[n.id]), max(highest, count[n.id])
		}
	}
	return lowest, highest
}

func (w *world) even() bool { lowest, highest := w.spread(); return highest-lowest <= 2 }

// quiet advances time by d and fails the test if the driver sends a command or writes to range 1.
func (w *world) quiet(d time.Duration) {
	w.t.Helper()
	before, writes := w.sent, w.kv.writes
	w.run(d)
	if w.sent != before || w.kv.writes != writes {
		w.dump()
		w.t.Fatalf("%d commands and %d writes in an idle cluster", w.sent-before,
			w.kv.writes-writes)
	}
}

// execute executes or rejects a command as a range's leader would.
func (w *world) execute(n *simNode, o *metapb.Order) {
	w.load(n, o.GetRangeId(), o.GetOtherRangeId())
	r := w.ranges[ids.RangeID(o.GetRangeId())]
	if r == nil || r.leader != n.id || r.desc.GetGeneration() != o.GetGeneration() {
		w.refused++
		return
	}
	switch o.GetKind() {
	case metapb.OrderKind_ORDER_KIND_SPLIT:
		w.executed[o.GetKind()]++
		w.splitAt(r, w.newID(), o.GetSplitKey())
		return
	case metapb.OrderKind_ORDER_KIND_MERGE:
		w.merge(r, o)
		return
	}
	next := &metapb.RangeDescriptor{
		RangeId: r.desc.RangeId, Start: r.desc.Start, End: r.desc.End,
		Generation: r.desc.Generation + 1, NextReplicaId: r.desc.NextReplicaId,
		StickyUntil: r.desc.StickyUntil,
	}
	for _, p := range r.desc.GetReplicas() {
		next.Replicas = append(next.Replicas,
			&metapb.Replica{NodeId: p.NodeId, ReplicaId: p.ReplicaId, Role: p.Role})
	}
	target := next.ReplicaOn(o.GetNodeId())
	known := target != nil && target.GetReplicaId() == o.GetReplicaId()
	ok := false
	switch o.GetKind() {
	case metapb.OrderKind_ORDER_KIND_ADD_LEARNER:
		if ok = target == nil; ok {
			id := next.NextReplicaId
			next.NextReplicaId++
			next.Replicas = append(next.Replicas,
				&metapb.Replica{NodeId: o.GetNodeId(), ReplicaId: id, Role: roleLearner})
			r.caught[id] = w.now + time.Duration(500+w.rng.IntN(2500))*time.Millisecond
		}
	case metapb.OrderKind_ORDER_KIND_PROMOTE:
		ok = known && target.Role == roleLearner && r.notified[target.ReplicaId] && w.unvote(r, next, o)
		if ok {
			target.Role = roleVoter
		}
	case metapb.OrderKind_ORDER_KIND_DEMOTE:
		if ok = known && target.Role == roleVoter && r.leader != ids.NodeID(target.NodeId); ok {
			target.Role = roleLearner
		}
	case metapb.OrderKind_ORDER_KIND_REMOVE_LEARNER:
		if ok = known && target.Role == roleLearner; ok {
			next.Replicas = slices.DeleteFunc(next.Replicas,
				func(p *metapb.Replica) bool { return p == target })
		}
	case metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER:
		if ok = known && target.Role == roleVoter && w.isUp(target.NodeId); ok {
			r.leader, r.term = ids.NodeID(target.NodeId), r.term+1
			next.Generation--
		}
	}
	if !ok {
		w.refused++
		return
	}
	w.executed[o.GetKind()]++
	r.desc = next
	w.markDirty(r)
}

// unvote demotes the replica that a promotion replaces, if any.
func (w *world) unvote(r *simRange, next *metapb.RangeDescriptor, o *metapb.Order) bool {
	if o.GetDemoteReplicaId() == 0 {
		return true
	}
	for _, p := range next.GetReplicas() {
		if p.GetReplicaId() == o.GetDemoteReplicaId() && p.Role == roleVoter &&
			r.leader != ids.NodeID(p.NodeId) {
			p.Role = roleLearner
			w.swaps++
			return true
		}
	}
	return false
}

// merge merges a range with its right neighbor, if the command is valid.
func (w *world) merge(left *simRange, o *metapb.Order) {
	right := w.ranges[ids.RangeID(o.GetOtherRangeId())]
	if right == nil || right.leader != left.leader || !left.desc.Aligned(right.desc) ||
		right.desc.GetGeneration() != o.GetOtherGeneration() ||
		!bytes.Equal(left.desc.GetEnd(), right.desc.GetStart()) {
		w.refused++
		return
	}
	w.executed[o.GetKind()]++
	left.desc = &metapb.RangeDescriptor{RangeId: left.desc.RangeId, Start: left.desc.Start,
		End:           right.desc.End,
		Generation:    max(left.desc.Generation, right.desc.Generation) + 1,
		NextReplicaId: left.desc.NextReplicaId, Replicas: left.desc.Replicas,
		StickyUntil: left.desc.StickyUntil}
	left.bytes += right.bytes
	id := ids.RangeID(right.desc.GetRangeId())
	delete(w.ranges, id)
	for _, p := range right.desc.GetReplicas() { // a real merge waits until each has the freeze
		delete(w.node(ids.NodeID(p.GetNodeId())).marks, id)
	}
	w.markDirty(left)
}

// newID returns an unused range ID.
func (w *world) newID() ids.RangeID {
	w.lastID++
	return w.lastID
}

// split splits a range in the middle, without involving the driver.
func (w *world) split(id, right ids.RangeID) {
	r := w.ranges[id]
	if r.leader == 0 {
		return
	}
	at := append(bytes.Clone(r.desc.GetStart()), 0x80)
	if bytes.Compare(at, r.desc.GetEnd()) < 0 {
		w.splitAt(r, right, at)
	}
}

func (w *world) splitAt(r *simRange, right ids.RangeID, at []byte) {
	half := func(id ids.RangeID, start, end []byte) *metapb.RangeDescriptor {
		return &metapb.RangeDescriptor{RangeId: uint64(id), Start: start, End: end,
			Generation: r.desc.Generation + 1, NextReplicaId: r.desc.NextReplicaId,
			Replicas: r.desc.GetReplicas()}
	}
	n := &simRange{desc: half(right, at, r.desc.GetEnd()), leader: r.leader, term: 1,
		bytes: r.bytes / 2, cpu: r.cpu / 2,
		caught: make(map[uint64]time.Duration), notified: make(map[uint64]bool)}
	for replica, when := range r.caught {
		n.caught[replica] = when
	}
	r.bytes, r.cpu = r.bytes/2, r.cpu/2
	sticky := r.desc.StickyUntil
	r.desc = half(ids.RangeID(r.desc.GetRangeId()), r.desc.GetStart(), at)
	r.desc.StickyUntil = sticky
	w.ranges[right] = n
	w.markDirty(r)
	w.markDirty(n)
}
