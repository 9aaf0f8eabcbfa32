package dormant

import (
	"encoding/binary"
	"slices"
	"strings"
	"sync"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/interval"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Config connects a Set to its node.
type Config struct {
	Self        ids.NodeID
	Incarnation ids.Incarnation
	Clock       *hlc.Hybrid
	// Compare delivers a request to Set.Answer on another node. It must not block, and must call
	// done exactly once, within a timeout, on any goroutine.
	Compare func(
		to ids.NodeID, r *metapb.CompareMarksRequest, done func(*metapb.CompareMarksReply, error),
	)
	// Live reports whether a node is presumed alive. It affects only how long a reader waits.
	Live func(ids.NodeID) bool
	// Want is called with 1 or -1 when this node begins or ceases to share a set of voters with
	// another node.
	Want func(n ids.NodeID, delta int)
	// GCDelay is how many milliseconds after a write its garbage can be collected, and RangeSize
	// the size above which a range is split. A mark may predate either setting. 0 means unset.
	GCDelay, RangeSize int64
}

// Entry is a mark in a Set. A replica gets a new Entry each time that it is unloaded.
type Entry struct {
	Mark Mark

	// Guarded by Set.mu.
	voters *voters // nil after Remove
	// agreed has a bit for each other voter that has reported the same mark, by its position in
	// voters. The bit counts only if that peer's agreements have not lapsed after agreedAt.
	agreed       uint16
	gets, period uint8 // see CountGet
	agreedAt     uint32
}

// voters holds the other voters of the marks that have the same ones.
type voters struct {
	key   string
	peers []*peer
	marks int
}

// needed returns how many peers form a majority together with this node.
func (v *voters) needed() int { return (len(v.peers) + 1) / 2 }

// Set holds the marks of a node. Their spans do not overlap.
type Set struct {
	cfg Config

	mu      sync.Mutex
	byStart *btree.BTreeG[*Entry]
	byID    map[ids.RangeID]*Entry
	voters  map[string]*voters
	due     [dueKinds]*btree.BTreeG[dueEntry]
	// postponed replaces the due time of some entries' garbage.
	postponed map[*Entry]int64

	peers     []*peer // in the order of their creation
	lapses    uint32  // how often a peer's agreements have lapsed
	loads     loadLog
	followers interval.Index[*Follower]
}

// NewSet returns an empty set.
func NewSet(cfg Config) *Set {
	alone := btree.Options{NoLocks: true}
	s := &Set{
		cfg: cfg, byID: map[ids.RangeID]*Entry{}, voters: map[string]*voters{},
		postponed: map[*Entry]int64{},
		byStart: btree.NewBTreeGOptions(func(a, b *Entry) bool {
			return a.Mark.Start() < b.Mark.Start()
		}, alone),
	}
	for kind := range s.due {
		s.due[kind] = btree.NewBTreeGOptions(dueOrder, alone)
	}
	return s
}

// Fill adds the marks that a node has found at startup, and sorts its argument. It returns the IDs
// of two ranges that overlap, or zeros. REQUIRES: the set is empty.
func (s *Set) Fill(marks []Mark) (a, b ids.RangeID) {
	slices.SortFunc(marks, func(a, b Mark) int { return strings.Compare(a.Start(), b.Start()) })
	s.mu.Lock()
	defer s.mu.Unlock()
	s.byID = make(map[ids.RangeID]*Entry, len(marks))
	for i, m := range marks {
		if i > 0 && marks[i-1].End() > m.Start() {
			return marks[i-1].Header().Range, m.Header().Range
		}
		e := s.newEntry(m)
		s.byStart.Load(e)
		// A range sleeps only if its leader has nothing to split, so only a restart with a lower
		// limit makes a split due. A range that has no split key is thus loaded only once.
		if s.cfg.RangeSize != 0 && m.size() > s.cfg.RangeSize {
			s.due[DueSplit].Load(dueEntry{entry: e})
		}
	}
	return 0, 0
}

// Add adds a mark.
func (s *Set) Add(m Mark) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.byStart.Set(s.newEntry(m))
}

// newEntry adds a mark to all indexes except byStart.
func (s *Set) newEntry(m Mark) *Entry {
	var nodes [MaxVoters]ids.NodeID
	e, h := &Entry{Mark: m, voters: s.votersOn(m.appendNodes(nodes[:0]))}, m.Header()
	e.voters.marks++
	s.byID[h.Range] = e
	s.eachDue(e, h, func(tree *btree.BTreeG[dueEntry], d dueEntry) { tree.Set(d) })
	return e
}

func (s *Set) votersOn(nodes []ids.NodeID) *voters {
	slices.Sort(nodes)
	var room [4 * MaxVoters]byte
	key := room[:0]
	for _, n := range nodes {
		key = binary.AppendUvarint(key, uint64(n))
	}
	v := s.voters[string(key)]
	if v == nil {
		v = &voters{key: string(key)}
		for _, n := range nodes {
			if n != s.cfg.Self {
				p := s.peer(n)
				v.peers, p.shared = append(v.peers, p), p.shared+1
				s.cfg.Want(n, 1)
			}
		}
		s.voters[v.key] = v
	}
	return v
}

// Remove removes a mark whose replica is being loaded. It returns false if that has been done
// already. Otherwise the caller must call notify, without holding any lock.
func (s *Set) Remove(e *Entry) (notify func(), ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	v, h := e.voters, e.Mark.Header()
	if v == nil {
		return nil, false
	}
	s.byStart.Delete(e)
	delete(s.byID, h.Range)
	s.eachDue(e, h, func(tree *btree.BTreeG[dueEntry], d dueEntry) { tree.Delete(d) })
	s.due[DueSplit].Delete(dueEntry{entry: e})
	delete(s.postponed, e)
	if v.marks--; v.marks == 0 {
		delete(s.voters, v.key)
		for _, p := range v.peers {
			p.shared--
			s.cfg.Want(p.node, -1)
		}
	}
	e.voters = nil
	s.loads.add(h.Range)
	return s.loaded(e).run, true
}

// callbacks are collected under the lock, and run after it is released.
type callbacks []func()

func (list callbacks) run() {
	for _, f := range list {
		f()
	}
}

// Len returns the number of marks.
func (s *Set) Len() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.byID)
}

// Has reports whether e is still in the set.
func (s *Set) Has(e *Entry) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return e.voters != nil
}

// Get returns a range's entry, or nil.
func (s *Set) Get(id ids.RangeID) *Entry {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.byID[id]
}

func pivot(key []byte) *Entry {
	return &Entry{Mark: Mark(append(binary.AppendUvarint(nil, uint64(len(key))), key...))}
}

// Find returns the entry that holds key or, if before is set, the keys just below it. It returns
// nil if there is none.
func (s *Set) Find(key []byte, before bool) *Entry {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.find(key, before)
}

func (s *Set) find(key []byte, before bool) (found *Entry) {
	if len(s.byID) == 0 {
		return nil
	}
	s.byStart.Descend(pivot(key), func(e *Entry) bool {
		if before && e.Mark.Start() == string(key) {
			return true
		}
		if end := e.Mark.End(); string(key) < end || before && string(key) == end {
			found = e
		}
		return false
	})
	return found
}

// Within returns the first entries that overlap [start, end), up to limit, in key order.
func (s *Set) Within(start, end []byte, limit int) (list []*Entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.byID) == 0 {
		return nil
	}
	from := s.find(start, false)
	if from == nil {
		from = pivot(start)
	}
	s.byStart.Ascend(from, func(e *Entry) bool {
		if len(list) == limit || e.Mark.Start() >= string(end) {
			return false
		}
		list = append(list, e)
		return true
	})
	return list
}

// CountGet counts a get, and returns how many the mark has served in this period.
func (s *Set) CountGet(e *Entry, period uint8) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e.period != period {
		e.period, e.gets = period, 0
	}
	e.gets = max(e.gets, e.gets+1) // it saturates
	return int(e.gets)
}

// MayElect reports whether a majority of the voters is presumed alive.
func (s *Set) MayElect(e *Entry) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return e.voters == nil || s.mayElect(e.voters)
}

func (s *Set) mayElect(v *voters) bool {
	live := 0
	for _, p := range v.peers {
		if s.cfg.Live(p.node) {
			live++
		}
	}
	return live >= v.needed()
}

// SlowLoads is how many replicas a node without room loads per second, for each kind of work. That
// is not zero, because the replicas that fill the node may never sleep.
const SlowLoads = 64

// HasRoom reports whether a node with so many loaded replicas may do background work at full speed.
// A node normally stays at its limit, so that work gets some room above it.
func HasRoom(loaded, limit int) bool {
	const share, minRoom = 10, 1024
	return loaded-limit < max(limit/share, minRoom)
}
