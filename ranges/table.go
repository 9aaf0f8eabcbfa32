package ranges

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/ranges/protect"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/store/mvcc/gaps"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// Table holds all replicas on a node and their shared state, and routes requests to them. It is
// safe for concurrent use.
type Table struct {
	cfg         Config
	host        *multiraft.Host // set by Start
	leaders     atomic.Int64
	waiting     atomic.Int64 // bytes of writes in admission queues
	recentBytes atomic.Int64 // size of all recent-write caches
	aborted     atomic.Int64 // single-use requests that the leaders remember as aborted
	freshUntil  atomic.Int64 // see keepFollowersFresh
	interned    interner
	verbs       []verb // request handlers, indexed by verb
	dirty       dirtySet
	checks      consistencyChecks
	diverged    divergences
	claims      claims
	gcQueue     gcQueue
	recounts    recountQueue
	sweeps      sweepQueue
	splitBudget scanBudget
	activity    writeActivity
	blindPuts   atomic.Uint64
	stalled     stalledRanges
	txnRanges   rangeSet // ranges with transactions
	heartbeats  heartbeats
	metrics     nodeCounters
	protected   *protect.Tracker
	leaseCounts leaseCounts
	stripes     stripes         // counters of writes in flight
	rows        *rowcache.Cache // may be nil
	staged      *stagedAt       // nil if rows is nil
	buffers     changeBuffers
	gaps        gaps.Cache
	dormancy    dormancy

	full, shortHistory atomic.Pointer[prefixSet] // see quota.go
	// lease is groupLease; tests replace it.
	lease func(r *Replica, term ids.Term, ts hlc.Timestamp) multiraft.LeaseState
	// gcTrigger is the amount of garbage in bytes at which a range is collected.
	gcTrigger int64

	// mu guards the set of replicas and their spans. Every creation of a replica checks the
	// tombstone under mu, and every removal writes the tombstone before the range leaves
	// mu.removing. No interleaving of splits, snapshots and removals can therefore resurrect a
	// removed replica.
	mu struct {
		sync.RWMutex
		byID         map[ids.RangeID]*Replica
		spans        spans
		placeholders []*Admission // snapshots being received
		removing     map[ids.RangeID]pendingRemoval
		creating     map[ids.RangeID]struct{} // right halves of splits that are being written
	}
}

// pendingRemoval is a replica that has left the table but whose data is not deleted yet. Its span
// stays reserved, or the deletion could remove another range's snapshot. If self is 0, the replica
// was uninitialized and may be recreated once its group has stopped.
type pendingRemoval struct {
	self, next ids.ReplicaID
	start, end []byte
}

// spans indexes initialized replicas by start key. Their spans never overlap.
type spans struct{ tree *btree.BTreeG[span] }

type span struct {
	start   []byte
	replica *Replica // the span's end key is in the replica's descriptor
}

func newSpans() spans {
	return spans{btree.NewBTreeGOptions(func(a, b span) bool {
		return bytes.Compare(a.start, b.start) < 0
	}, btree.Options{NoLocks: true})}
}

func (s spans) set(r *Replica) { s.tree.Set(span{r.descriptor().GetStart(), r}) }

func (s spans) remove(start []byte) { s.tree.Delete(span{start: start}) }

// floor returns the replica with the highest start key at or below key (strictly below, if strict),
// whether or not it contains key.
func (s spans) floor(key []byte, strict bool) (found *Replica) {
	s.tree.Descend(span{start: key}, func(at span) bool {
		if strict && bytes.Equal(at.start, key) {
			return true
		}
		found = at.replica
		return false
	})
	return found
}

// visit calls f for the replicas that overlap [start, end), in key order, until f returns
// false.
func (s spans) visit(start, end []byte, f func(*Replica) bool) {
	if r := s.floor(start, true); r != nil {
		if d := r.descriptor(); descriptor.Overlaps(d.GetStart(), d.GetEnd(), start, end) && !f(r) {
			return
		}
	}
	s.tree.Ascend(span{start: start}, func(at span) bool {
		return bytes.Compare(at.start, end) < 0 && f(at.replica)
	})
}

// New returns an empty table; Start loads the replicas. It fails if required configuration is
// missing.
func New(cfg Config) (*Table, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	t := &Table{
		cfg: cfg, verbs: newVerbs(), gcTrigger: gcTriggerBytes, lease: groupLease,
		protected: protect.New(cfg.Physical, cfg.GCWindow, fullGCWindow, cfg.ProtectScans),
	}
	t.dirty.freezes = newFreezes()
	t.configureGaps()
	t.openMarks()
	t.buffers.limit.Store(cfg.ChangeBufferBytes)
	t.buffers.loadSlots = make(chan struct{}, max(cfg.ChangeBufferBytes/kv.MaxFrameBytes, 2))
	t.buffers.scanSlots = make(chan struct{}, maxCatchUps)
	if err := t.openRowCache(); err != nil {
		return nil, err
	}
	t.mu.byID = make(map[ids.RangeID]*Replica)
	t.mu.spans = newSpans()
	t.mu.removing = make(map[ids.RangeID]pendingRemoval)
	t.mu.creating = make(map[ids.RangeID]struct{})
	return t, nil
}

// Start loads every replica from the store and adds its group to the host. Call it once, before the
// host runs and before any other method. It reads the store and the Raft logs in one pass, so that
// a node with tens of thousands of replicas starts within seconds.
func (t *Table) Start(h *multiraft.Host) error {
	t.host = h
	var loaded []*Replica
	var marks []dormant.Mark
	logs := map[ids.RangeID]multiraft.DormantLog{}
	err := t.cfg.Store.Preload(func(s store.Stored) error {
		if s.Mark != "" {
			marks = append(marks, s.Mark)
		}
		if s.Retained.Bytes > 0 {
			stats := s.Mark.Decode().Stats
			size := stats.GetKeyBytes() + stats.GetValueBytes()
			logs[s.Range] = multiraft.DormantLog{Retained: s.Retained, StateBytes: size}
		}
		if s.Replica == nil {
			return nil
		}
		r, err := t.load(s)
		if r != nil {
			loaded = append(loaded, r)
		}
		return err
	})
	if err == nil {
		h.AddDormantLogs(logs)
		err = t.startMarks(marks, loaded)
	}
	if err != nil {
		return fmt.Errorf("load replicas: %w", err)
	}
	for _, r := range loaded {
		// A sole voter need not wait for an election timeout.
		s := r.state.Load()
		alone := len(s.conf.GetVoters()) == 1 && len(s.conf.GetVotersOutgoing()) == 0
		if err := t.addGroup(r, alone); err != nil {
			return fmt.Errorf("start %v: %w", r.id, err)
		}
	}
	return nil
}

// load adds a stored replica to the table. If the replica has applied its own removal or has a
// tombstone, a crash interrupted its deletion, and load completes it.
func (t *Table) load(stored store.Stored) (*Replica, error) {
	id, rs, next := stored.Range, stored.Replica, stored.Tombstone
	if next == ids.EveryReplica {
		// Its left neighbor has absorbed it and owns its data.
		return nil, t.eraseRecords(id)
	}
	t.loadDivergence(stored)
	if descriptor.Replica(rs.Descriptor, rs.Replica) == nil && t.diverged.get(id) == nil {
		next = max(next, ids.ReplicaID(rs.Descriptor.GetNextReplicaId()))
	}
	if rs.Replica < next {
		return nil, t.erase(id, next, rs.Descriptor)
	}
	r := t.fromStore(id, rs)
	t.mu.Lock()
	defer t.mu.Unlock()
	if other := t.overlapLocked(id, rs.Descriptor); other != nil {
		return nil, fmt.Errorf("load %v: its span overlaps that of %v", id, other.id)
	}
	t.mu.byID[id] = r
	t.mu.spans.set(r)
	if rs.Descriptor.GetMerge() != nil {
		t.revisit(id)
	}
	return r, nil
}

func (t *Table) fromStore(id ids.RangeID, rs *store.ReplicaState) *Replica {
	t.interned.intern(rs.Descriptor)
	rs.Applied.Conf = t.interned.conf(rs.Applied.GetConf()).stored
	return newReplica(t, id, rs.Replica, newState(rs))
}

func (t *Table) addGroup(r *Replica, campaign bool) error {
	g, err := t.host.AddGroup(r.groupConfig(campaign))
	if err != nil {
		return err
	}
	r.raft.Store(g)
	return nil
}

// find returns the initialized replica that contains key, or nil. It loads a dormant replica.
func (t *Table) find(key []byte) *Replica {
	r, e := t.peek(key, false)
	if e != nil {
		return t.replica(e.Mark.Header().Range)
	}
	return r
}

// peek returns the initialized replica that contains key, or else the mark that does, or neither.
// If before is set, it looks for the keys just below key.
func (t *Table) peek(key []byte, before bool) (*Replica, *dormant.Entry) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if r := t.mu.spans.floor(key, before); r != nil {
		if c := bytes.Compare(key, r.descriptor().GetEnd()); c < 0 || before && c == 0 {
			return r, nil
		}
	}
	return nil, t.dormancy.marks.Find(key, before)
}

// replica returns the replica of a range, or nil. It loads a dormant replica, which campaigns.
func (t *Table) replica(id ids.RangeID) *Replica { return t.loadByID(id, true) }

// all returns the loaded replicas ordered by range ID.
func (t *Table) all() []*Replica {
	t.mu.RLock()
	list := make([]*Replica, 0, len(t.mu.byID))
	for _, r := range t.mu.byID {
		list = append(list, r)
	}
	t.mu.RUnlock()
	slices.SortFunc(list, func(a, b *Replica) int { return cmp.Compare(a.id, b.id) })
	return list
}

// overlapLocked returns a replica of another range that overlaps d, or nil.
func (t *Table) overlapLocked(id ids.RangeID, d *metapb.RangeDescriptor) (other *Replica) {
	t.mu.spans.visit(d.GetStart(), d.GetEnd(), func(r *Replica) bool {
		if r.id != id {
			other = r
		}
		return other == nil
	})
	return other
}

// Route returns the descriptor of the local replica that contains key, and its presumed leader, or
// 0 if unknown. The descriptor must not be modified.
func (t *Table) Route(key []byte) (d *metapb.RangeDescriptor, leader ids.NodeID, ok bool) {
	r, e := t.peek(key, false)
	if e != nil {
		return e.Mark.Decode().Descriptor, t.wakerOf(e), true
	}
	if r == nil {
		return nil, 0, false
	}
	s := r.state.Load()
	return s.desc, s.leaderNode(), true
}

// Leads reports whether this node is the ready leader of range id.
func (t *Table) Leads(id ids.RangeID) bool {
	r := t.loaded(id)
	return r != nil && r.state.Load().leads()
}

// Counts returns the number of replicas on this node, loaded or dormant, and of leaders.
func (t *Table) Counts() (replicas, leaders int) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return len(t.mu.byID) + t.dormancy.marks.Len(), int(t.leaders.Load())
}

// Gone reports whether a replica of range id, on any node, is known to be permanently removed, and
// returns the lowest ID that may still exist. The host may call it from any goroutine.
//
// Any descriptor, even an old one, can prove a removal: replica IDs come from its counter and are
// never reused, so an ID below the counter that it does not list was removed. An ordinary tombstone
// cannot, because it only forbids IDs on this node, and a lower ID may exist on another. Only the
// highest tombstone, which means that the range was absorbed, applies to all nodes.
func (t *Table) Gone(id ids.RangeID, replica ids.ReplicaID) (next ids.ReplicaID, gone bool) {
	t.mu.RLock()
	r, leaving := t.mu.byID[id], t.mu.removing[id]
	t.mu.RUnlock()
	if replica == leaving.self && leaving.self != 0 || leaving.next == ids.EveryReplica {
		return leaving.next, true
	}
	if r == nil {
		next, err := t.cfg.Store.Log().Tombstone(id)
		return next, err == nil && next == ids.EveryReplica
	}
	d := r.descriptor()
	if d == nil || uint64(replica) >= d.GetNextReplicaId() ||
		descriptor.Replica(d, replica) != nil {
		return 0, false
	}
	return replica + 1, true
}

// OnGone destroys the local replica of range id if its ID is below next. The replica must first
// apply everything that it knows to be committed, which may include a split whose right half needs
// this node. A leader is kept: if it was removed, it loses its quorum and steps down, and otherwise
// it is one of two survivors that an administrator chose. If the whole range is gone, the replica
// is destroyed only when nothing on this node needs it. An ignored notice is repeated. The host
// calls OnGone on the range's Raft worker.
func (t *Table) OnGone(id ids.RangeID, next ids.ReplicaID) {
	r := t.loaded(id)
	if r == nil || r.self >= next || r.state.Load().lead.isLeader ||
		r.group().HasPendingApplies() ||
		next == ids.EveryReplica && !r.removable() {
		return
	}
	t.destroy(r, next)
}

// OnHalted schedules a range report when a follower of range id halts or recovers. The host calls
// it on the range's Raft worker.
func (t *Table) OnHalted(id ids.RangeID) {
	if r := t.loaded(id); r != nil {
		r.maint.silentChecks = maxSilentChecks
		r.revisit()
	}
}

// destroy permanently removes a replica. The replica first leaves the table, so that no requests
// are routed to it. Once its group has stopped accessing the store, one batch deletes the data and
// writes the tombstone. Reads with an open iterator still see their data.
func (t *Table) destroy(r *Replica, next ids.ReplicaID) {
	t.mu.Lock()
	if t.mu.byID[r.id] != r || t.subsumedLocked(r) || t.diverged.get(r.id) != nil {
		// The replica is already gone, or a snapshot is replacing it and the removal could delete
		// the snapshot's data, or only an administrator may remove it. The removal will be
		// requested again if needed.
		t.mu.Unlock()
		return
	}
	s := *r.state.Load()
	d := s.desc
	if d != nil {
		t.mu.spans.remove(d.GetStart())
	}
	delete(t.mu.byID, r.id)
	t.mu.removing[r.id] = pendingRemoval{
		self: r.self, next: next, start: d.GetStart(), end: d.GetEnd(),
	}
	t.mu.Unlock()
	t.host.RemoveGroup(r.id, func() { t.destroyed(r, next) })
}

// destroyed marks a replica as destroyed and deletes its data. It runs on the Raft worker after the
// group has stopped.
func (t *Table) destroyed(r *Replica, next ids.ReplicaID) {
	s := *r.state.Load()
	if s.lead.isLeader {
		t.leaders.Add(-1)
	}
	d := s.desc
	s.destroyed, s.lead = true, leadership{}
	// Publish before deleting the data, because readers check the state after opening their
	// iterator.
	r.publish(&s)
	r.abandon()
	r.continuations.close()
	r.endWaking()
	if err := t.erase(r.id, next, d); err != nil {
		t.cfg.Logger.Error("cannot destroy a replica; its span stays reserved until a restart removes it",
			"range", r.id, "replica", r.self, "error", err)
		// Keep the span reserved. The data is still on disk without a tombstone, and would
		// otherwise mix with a snapshot of this span or with a recreated replica.
		return
	}
	t.mu.Lock()
	delete(t.mu.removing, r.id)
	t.mu.Unlock()
}

// erase deletes a replica's stored state and writes its tombstone in one batch. No sync is needed:
// anything that depends on the batch comes later in the same journal, and if a crash loses it, the
// intact replica is removed again.
func (t *Table) erase(id ids.RangeID, next ids.ReplicaID, d *metapb.RangeDescriptor) error {
	st := t.cfg.Store
	b := st.NewBatch()
	defer b.Close()
	if err := st.State().DestroyReplica(b, id, d.GetStart(), d.GetEnd()); err != nil {
		return fmt.Errorf("destroy %v: %w", id, err)
	}
	if !canary.On(canary.NoTombstone) {
		if err := st.Log().PutTombstone(b, id, next); err != nil {
			return fmt.Errorf("destroy %v: %w", id, err)
		}
	}
	if err := st.CommitNoSync(b); err != nil {
		return fmt.Errorf("destroy %v: %w", id, err)
	}
	return nil
}

// Bootstrap initializes a new cluster in an empty store. It creates range 1 (the system range) and
// range 2 (the first user range), each with one replica on this node, in a single durable batch. It
// does nothing if the ranges already exist.
func Bootstrap(s *store.Store, node ids.NodeID) error { return BootstrapAt(s, node, 0) }

// BootstrapAt is like Bootstrap, but sets the initial GC threshold for user keys to created. Reads
// and watches at earlier versions, which must come from another cluster, then fail as too old.
//
// REQUIRES: the node's clock issues only timestamps above created.
func BootstrapAt(s *store.Store, node ids.NodeID, created hlc.Timestamp) error {
	existing, err := s.State().Replica(1)
	if err != nil {
		return fmt.Errorf("bootstrap: %w", err)
	}
	if existing != nil {
		return nil
	}
	b := s.NewBatch()
	bounds := []byte{kv.SystemPrefix, kv.UserPrefix, kv.EndPrefix}
	for id := ids.RangeID(1); id <= 2; id++ {
		d := &metapb.RangeDescriptor{
			RangeId:    uint64(id),
			Start:      bounds[id-1 : id],
			End:        bounds[id : id+1],
			Generation: 1,
			Replicas: []*metapb.Replica{
				{NodeId: uint64(node), ReplicaId: 1, Role: roleVoter},
			},
			NextReplicaId: 2,
		}
		if err := stageFirst(s, b, d, created); err != nil {
			b.Close()
			return fmt.Errorf("bootstrap %v: %w", id, err)
		}
	}
	// The batch belongs to the pending sync until Wait returns.
	sync, err := s.CommitSync(b)
	if err != nil {
		return fmt.Errorf("bootstrap: %w", err)
	}
	err = sync.Wait()
	b.Close()
	if err != nil {
		return fmt.Errorf("bootstrap: %w", err)
	}
	return nil
}

func stageFirst(
	s *store.Store, b *store.Batch, d *metapb.RangeDescriptor, created hlc.Timestamp,
) error {
	id := ids.RangeID(d.GetRangeId())
	st := &state{desc: d, applied: firstIndex, term: firstTerm, conf: descriptor.ConfState(d)}
	if d.GetStart()[0] == kv.UserPrefix {
		// only the user range needs a threshold; etcd keyspaces use revisions, not versions
		st.threshold = created
	}
	if err := s.State().PutDescriptor(b, id, 1, d); err != nil {
		return err
	}
	if err := s.State().PutApplied(b, id, st.appliedState()); err != nil {
		return err
	}
	return s.Log().InitialGroup(b, id, firstIndex, firstTerm)
}

// Untouched reports whether a store is still as Bootstrap left it: it has the two initial ranges,
// replicated only on this node, and no keys except those that the node writes itself, as reported
// by own.
func Untouched(s *store.Store, own func(key []byte) bool) (untouched bool, err error) {
	replicas, err := s.State().Replicas()
	if err != nil {
		return false, fmt.Errorf("check whether the first ranges are in use: %w", err)
	}
	for _, r := range replicas {
		if len(replicas) != 2 || r.Descriptor == nil || len(r.Descriptor.GetReplicas()) != 1 {
			return false, nil
		}
	}
	it, err := s.State().DB().NewIter(&pebble.IterOptions{
		LowerBound: mvcc.AppendKey(nil, []byte{kv.SystemPrefix}, 0),
	})
	if err != nil {
		return false, fmt.Errorf("check whether the first ranges are in use: %w", err)
	}
	defer func() { err = errors.Join(err, it.Close()) }()
	for ok := it.First(); ok; ok = it.NextPrefix() {
		if key, _, isVersion := mvcc.DecodeKey(it.Key()); !isVersion || !own(key) {
			return false, nil
		}
	}
	return len(replicas) == 2, it.Error()
}

// nodeCounters holds node-wide metrics.
type nodeCounters struct {
	sessions      atomic.Int64
	expired       atomic.Uint64
	expiredKeys   atomic.Uint64
	resolved      atomic.Uint64
	followerReads atomic.Uint64
}

// Counters is a snapshot of node-wide metrics.
type Counters struct {
	Sessions      int64  // sessions whose deadlines this node tracks
	Expired       uint64 // sessions that it has expired
	ExpiredKeys   uint64 // expired keys that it has deleted
	Resolved      uint64 // attempts to resolve abandoned transactions
	FollowerReads uint64 // follower reads served
	DeletedKeys   uint64 // deleted keys that scans have stepped over
	// Dormant replicas that were loaded, replicas that were unloaded, and reads of dormant ones.
	Loads, Unloads, DormantReads uint64
}

// Counters returns the current metrics. It is safe for concurrent use.
func (t *Table) Counters() Counters {
	return Counters{
		Sessions: t.metrics.sessions.Load(), Expired: t.metrics.expired.Load(),
		Resolved: t.metrics.resolved.Load(), FollowerReads: t.metrics.followerReads.Load(),
		ExpiredKeys: t.metrics.expiredKeys.Load(), DeletedKeys: t.gaps.Stepped(),
		Loads: t.dormancy.loads.Load(), Unloads: t.dormancy.unloads.Load(),
		DormantReads: t.dormancy.reads.Load(),
	}
}
