package ranges

import (
	"math/bits"
	"sort"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// recentWrites is a leader's recent-write cache: the newest version of each key and the result of
// each write ID. It is owned by the Raft worker and is empty unless the leader is ready.
//
// Invariant: every write evaluated in the current term is either in memory, or was applied at or
// below floorIndex with a timestamp at or below memFloor. Writes of earlier terms are at or below
// both from the start of the term.
//
// Memory plus a disk lookup that began with at least floorIndex applied therefore yields the newest
// version of any key. A write ID whose floor is at or above memFloor needs no disk lookup.
//
// Memory is bounded by two generations. When a rotation is due and the old one has no writes in
// flight, the old one is dropped whole and the floors rise. Nothing is copied, so a write's cost
// does not depend on the number of writes in flight. While the old generation waits for its last
// write, the young one keeps growing, bounded by Raft's limit on uncommitted bytes.
//
// A rotation preserves the invariant at any time, so the limits affect only speed and memory.
type recentWrites struct {
	young, old *generation // nil if empty
	memFloor   hlc.Timestamp
	floorIndex ids.Index
	aborted    abortedRequests
	waiting    map[writeID]struct{} // see write_waiting.go
	unapplied  *unappliedRows       // nil unless a procedure has scanned lately
	filter     keyFilter            // safe for concurrent use
	epoch      uint32               // counts invalidations
	nodeBytes  *atomic.Int64        // total size of the generations of all ranges on the node
}

const (
	// recentWindow is how long a write stays in memory, unless a size limit evicts it earlier. A
	// busy client's floor is about one round trip old, so the window must exceed the latency under
	// load. Memory then follows the node's write rate and not its number of ranges.
	recentWindow = time.Second
	// minGenerationBytes keeps a rarely written range from allocating a generation per write.
	minGenerationBytes = 3 * generationBytes
	// maxGenerationBytes limits one generation, and with it the time that a rotation blocks the
	// Raft worker.
	maxGenerationBytes = 4 << 20
	// maxRecentBytes limits all generations on a node. Above it, every write rotates its range's
	// generations if it can. Ranges without writes are freed by Replica.forgetIfIdle.
	maxRecentBytes = 64 << 20

	// Approximate sizes in memory, including map and filter slots.
	generationBytes = 1024
	keyRecordBytes  = 240 // without the key
	resultBytes     = 112
	writerBytes     = 32
	loggedBytes     = 24 // without the key
)

// keyBytes returns the approximate size of a key's record.
func keyBytes(k string) int64 {
	n := keyRecordBytes + len(k)
	if len(k) > 0 && k[0] == kv.KeyspacePrefix {
		n += maxStored
	}
	return int64(n)
}

// generation is one of the two generations of recentWrites. It holds the writes recorded between
// two rotations.
type generation struct {
	keys     map[string]*keyRecord
	results  map[writeID]*writeResult
	writers  map[uint64]bool // see noteWriter
	inFlight int             // writes neither applied nor rolled back
	newest   hlc.Timestamp   // highest recorded timestamp
	index    ids.Index       // highest index at which one of its writes was applied
	bytes    int64           // its part of recentWrites.nodeBytes
	expected int             // number of keys that it was sized for
	log      []loggedWrite   // only appended to, so other goroutines can read a part of it
}

// loggedWrite is a recorded write, which may since have been rolled back.
type loggedWrite struct {
	key  string
	upto hlc.Timestamp // the generation's newest timestamp after this write
}

// newGeneration returns a generation sized like the previous one, which may be nil.
func newGeneration(before *generation) *generation {
	var keys, idents int
	if before != nil {
		keys = min(len(before.keys), maxGenerationBytes/keyRecordBytes)
		idents = min(len(before.results), maxGenerationBytes/resultBytes)
	}
	return &generation{
		keys: make(map[string]*keyRecord, keys), results: make(map[writeID]*writeResult, idents),
		expected: keys, log: make([]loggedWrite, 0, keys),
	}
}

// charge adds n to the sizes of a generation and of the node.
func (m *recentWrites) charge(g *generation, n int64) {
	g.bytes += n
	m.nodeBytes.Add(n)
}

// release subtracts the size of a generation, which may be nil, from the node's.
func (m *recentWrites) release(g *generation) {
	if g != nil {
		m.charge(g, -g.bytes)
	}
}

// writeID identifies a write. It is a kv.Identity without the Floor field.
type writeID struct {
	client, sequence uint64
	operation        uint32
}

func writeIDOf(id kv.Identity) writeID {
	return writeID{id.Client, id.Sequence, id.Operation}
}

type keyRecord struct {
	newest   mvcc.Newest  // after the last evaluated write
	number   counterValue // counter value after the last evaluated write
	stored   cachedValue  // keyspace row value after the last evaluated write
	inFlight int
}

// writeResult is the result of a write, or the write in flight that will produce it.
type writeResult struct {
	at     hlc.Timestamp
	found  bool
	value  []byte        // the sum, for an addition
	flight *pendingWrite // nil once applied
}

// start initializes the cache for a new leadership.
func (m *recentWrites) start(lowWater hlc.Timestamp, applied ids.Index) {
	m.clear()
	m.memFloor, m.floorIndex = lowWater, applied
	m.epoch++
	m.filter.reset(m)
}

// clear empties the cache when leadership ends.
func (m *recentWrites) clear() {
	m.release(m.young)
	m.release(m.old)
	m.young, m.old, m.memFloor, m.floorIndex = nil, nil, 0, 0
	m.unapplied, m.waiting = nil, nil
	m.aborted.abortAll(0)
	m.filter.clear()
}

// trusts reports whether a disk lookup that began at the given applied index is still current for
// keys that are not in memory.
func (m *recentWrites) trusts(applied ids.Index) bool { return applied >= m.floorIndex }

// newest returns the newest version of a key if it is known without a disk lookup.
func (m *recentWrites) newest(k string) (mvcc.Newest, bool) {
	if r := m.key(k); r != nil {
		return r.newest, true
	}
	return mvcc.Newest{}, false
}

// loggedAfter returns all writes above ts, and perhaps others. REQUIRES: ts >= memFloor.
func (m *recentWrites) loggedAfter(ts hlc.Timestamp) (logs [2][]loggedWrite) {
	for i, g := range [...]*generation{m.young, m.old} {
		if g != nil {
			first := sort.Search(len(g.log), func(j int) bool { return g.log[j].upto > ts })
			logs[i] = g.log[first:]
		}
	}
	return logs
}

func (m *recentWrites) key(k string) *keyRecord {
	for _, g := range [...]*generation{m.young, m.old} {
		if g != nil {
			if r := g.keys[k]; r != nil {
				return r
			}
		}
	}
	return nil
}

func (m *recentWrites) result(id writeID) *writeResult {
	for _, g := range [...]*generation{m.young, m.old} {
		if g != nil {
			if r := g.results[id]; r != nil {
				return r
			}
		}
	}
	return nil
}

// undo holds the state needed to roll back a recorded write.
type undo struct {
	in     *generation // the generation that recorded the write
	record *keyRecord
	result *writeResult // nil if the write has no ID
	key    string
	id     writeID
	epoch  uint32
	had    bool // whether the key was in memory; if so, prior is its version
	prior  mvcc.Newest
	count  counterValue // the prior counter value
	stored cachedValue
}

// record records an evaluated write to key k.
func (m *recentWrites) record(k string, newest mvcc.Newest, id writeID, rec *writeResult) undo {
	if m.rotationDue(newest.Timestamp) {
		m.rotate()
	}
	delete(m.waiting, id)
	size := int64(0)
	if m.young == nil {
		m.young, size = newGeneration(m.old), generationBytes
	}
	g, u := m.young, undo{in: m.young, key: k, epoch: m.epoch}
	r := m.key(k)
	if r == nil {
		r = &keyRecord{}
	} else {
		u.had, u.prior, u.count, u.stored = true, r.newest, r.number, r.stored
		if m.old != nil {
			delete(m.old.keys, k)
		}
	}
	before := len(g.keys)
	if g.keys[k] = r; len(g.keys) > before {
		size += keyBytes(k)
	} else {
		size += int64(len(k)) // the log keeps this copy too
	}
	m.filter.add(k, max(len(g.keys), g.expected))
	u.record = r
	r.newest, r.number, r.stored = newest, counterValue{}, cachedValue{}
	r.inFlight++
	g.inFlight++
	g.newest = max(g.newest, newest.Timestamp)
	g.log, size = append(g.log, loggedWrite{k, g.newest}), size+loggedBytes
	if id.client != 0 && rec != nil {
		u.id, u.result = id, rec
		if m.old != nil {
			delete(m.old.results, id)
		}
		g.results[id] = rec
		size += resultBytes
	}
	m.charge(g, size)
	return u
}

// rollBack undoes a recorded write. Writes must be rolled back in reverse order. If an earlier
// write that this one built on has since been rejected, the key's newest version must be read from
// disk.
func (m *recentWrites) rollBack(u undo) {
	u.in.inFlight--
	m.forgetResult(u)
	u.record.inFlight--
	u.record.newest, u.record.number, u.record.stored = u.prior, u.count, u.stored
	if !u.had || u.epoch != m.epoch && u.record.inFlight == 0 {
		for _, g := range [...]*generation{m.young, m.old} {
			if g != nil && g.keys[u.key] == u.record {
				delete(g.keys, u.key)
			}
		}
	}
}

// applied marks a recorded write as applied at index.
func (m *recentWrites) applied(u undo, index ids.Index) {
	u.in.inFlight--
	u.in.index = max(u.in.index, index)
	if u.record.inFlight--; u.record.inFlight == 0 && len(u.record.stored.value) > maxStored {
		u.record.stored = cachedValue{} // it can be read from disk now
	}
	if u.result != nil {
		u.result.flight = nil
	}
}

// forgetResults removes the write IDs of a write that was not applied.
func (m *recentWrites) forgetResults(notes []undo) {
	for _, u := range notes {
		m.forgetResult(u)
	}
}

func (m *recentWrites) forgetResult(u undo) {
	if u.result == nil {
		return
	}
	for _, g := range [...]*generation{m.young, m.old} {
		if g != nil && g.results[u.id] == u.result {
			delete(g.results, u.id)
		}
	}
}

// rotationDue reports whether the generations should rotate before a write at now is recorded.
func (m *recentWrites) rotationDue(now hlc.Timestamp) bool {
	if m.young == nil {
		return false
	}
	began := m.memFloor
	if m.old != nil {
		began = max(began, m.old.newest)
	}
	aged := now.Wall()-began.Wall() >= recentWindow.Milliseconds()
	return aged && m.young.bytes >= minGenerationBytes ||
		m.young.bytes >= maxGenerationBytes || m.nodeBytes.Load() >= maxRecentBytes
}

// rotate drops the old generation and replaces it with the young one, unless the old one has writes
// in flight. Any dropped key that was written again since has its record in the young generation.
func (m *recentWrites) rotate() {
	if m.old != nil {
		if m.old.inFlight > 0 {
			return
		}
		m.memFloor = max(m.memFloor, m.old.newest)
		m.floorIndex = max(m.floorIndex, m.old.index)
		m.release(m.old)
	}
	m.old, m.young = m.young, nil
	m.filter.rotate(m.memFloor)
}

// invalidate is forget for when the records may be wrong: after a write that others built on is
// rejected, or after a merge.
func (m *recentWrites) invalidate(now hlc.Timestamp, applied ids.Index) {
	m.epoch++
	m.waiting = nil
	m.forget(now, applied)
}

// forget drops everything that is not in flight. It is used for idle ranges, and after garbage
// collection, which may delete tombstones that are still cached in memory.
func (m *recentWrites) forget(now hlc.Timestamp, applied ids.Index) {
	m.young, m.old = m.onlyInFlight(m.young), m.onlyInFlight(m.old)
	m.unapplied = nil
	m.memFloor = max(m.memFloor, now)
	m.floorIndex = max(m.floorIndex, applied)
	m.aborted.trim(now)
	m.filter.reset(m)
}

// onlyInFlight reduces a generation to its writes in flight, and returns nil if there are none. It
// modifies g in place because undo records point to it. A key here may be in flight only through a
// write in the old generation, if the newer write was rolled back.
func (m *recentWrites) onlyInFlight(g *generation) *generation {
	if g == nil {
		return nil
	}
	m.release(g)
	all, size := *g, int64(generationBytes)
	g.keys, g.results = make(map[string]*keyRecord), make(map[writeID]*writeResult)
	g.log = nil // the floor rises to the clock, which no recorded write is above
	for k, r := range all.keys {
		if r.inFlight > 0 {
			g.keys[k] = r
			size += keyBytes(k)
		}
	}
	for id, r := range all.results {
		if r.flight != nil {
			g.results[id] = r
		}
	}
	if g.inFlight == 0 && len(g.keys) == 0 && len(g.results) == 0 {
		return nil
	}
	m.charge(g, size+int64(len(g.results)*resultBytes+len(g.writers)*writerBytes))
	return g
}

func (m *recentWrites) empty() bool {
	return m.young == nil && m.old == nil && m.aborted.issued == nil
}

// keyFilter lets any goroutine predict whether recentWrites has everything that a write needs. If
// so, the write skips its prefetch, the most expensive step of a put outside the engine.
//
// The filter is only a hint and affects only speed. The Raft worker consults recentWrites itself,
// and reads from disk if the hint was wrong because of a fingerprint collision or an eviction.
type keyFilter struct {
	now atomic.Pointer[filterKeys]
}

// filterKeys holds the key fingerprints of both generations. It is replaced on rotation and when
// young grows; in between, only the slots of young change.
type filterKeys struct {
	young, old fingerprints  // nil if empty
	floor      hlc.Timestamp // recentWrites.memFloor
}

// slotsPerKey is the minimum number of slots for each key of a generation, so that collisions are
// rare. On a collision, the later key wins.
const slotsPerKey = 4

// fingerprints stores the upper half of a key's hash in the slot given by the lower half. Its
// length is a power of two.
type fingerprints []atomic.Uint32

// grown returns a larger table with room for n keys. The hashes are unknown, so each fingerprint is
// copied to every slot that its key may now have.
func (f fingerprints) grown(n int) fingerprints {
	next := make(fingerprints, slotsPerKey<<bits.Len(uint(n)))
	for i := 0; i < len(next) && f != nil; i++ {
		next[i].Store(f[i&(len(f)-1)].Load())
	}
	return next
}

func (f fingerprints) slotOf(hash uint64) (slot *atomic.Uint32, print uint32) {
	return &f[hash&uint64(len(f)-1)], uint32(hash>>32) | 1 // 0 marks an empty slot
}

func (f fingerprints) add(key string) {
	slot, print := f.slotOf(xxhash.Sum64String(key))
	slot.Store(print)
}

func (f fingerprints) has(hash uint64) bool {
	if f == nil {
		return false
	}
	slot, print := f.slotOf(hash)
	return slot.Load() == print
}

// mayHold reports whether a write can probably be evaluated from memory. A conditional write
// cannot, because it needs the value. It is safe for concurrent use.
func (f *keyFilter) mayHold(w *write) bool {
	keys := f.now.Load()
	if keys == nil {
		return false
	}
	for i := range w.ops {
		o := &w.ops[i]
		if !o.adds && o.comparesValue() || o.identity.Client != 0 && o.identity.Floor < keys.floor {
			return false
		}
		if hash := xxhash.Sum64(o.key); !keys.young.has(hash) && !keys.old.has(hash) {
			return false
		}
	}
	return true
}

// older reports whether a write ID with the given floor needs a disk lookup.
func (f *keyFilter) older(floor hlc.Timestamp) bool {
	keys := f.now.Load()
	return keys == nil || floor < keys.floor
}

// reset clears the filter after recentWrites drops its keys. It and the methods below must run on
// the Raft worker.
func (f *keyFilter) reset(m *recentWrites) {
	f.now.Store(&filterKeys{floor: m.memFloor})
}

// add records a key of the young generation, which is expected to reach at least n keys.
func (f *keyFilter) add(key string, n int) {
	keys := f.now.Load()
	if slotsPerKey*n > len(keys.young) {
		next := *keys
		next.young = keys.young.grown(n)
		keys = &next
		f.now.Store(keys)
	}
	keys.young.add(key)
}

// rotate mirrors a rotation of recentWrites.
func (f *keyFilter) rotate(floor hlc.Timestamp) {
	next := *f.now.Load()
	next.young, next.old, next.floor = nil, next.young, floor
	f.now.Store(&next)
}

func (f *keyFilter) clear() { f.now.Store(nil) }
