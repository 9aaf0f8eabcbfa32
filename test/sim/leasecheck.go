package sim

import (
	"bytes"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/clocksync"
)

// tenure identifies a period of leadership over a span by range, term and descriptor generation.
type tenure struct {
	id   ids.RangeID
	term ids.Term
	gen  uint64
}

// served holds a tenure's highest read timestamp or lowest write timestamp.
type served struct {
	tenure
	start, end []byte
	ts         hlc.Timestamp
}

// leaseChecker compares the leases, reads and writes of all nodes.
type leaseChecker struct {
	sim       *Sim
	holders   map[ids.RangeID][]*node  // nodes seen with the lease, which may still hold it
	committed map[ids.RangeID]ids.Term // highest term with a committed entry
	first     map[leaderKey]uint64     // first index of each term
	starts    map[ids.RangeID][]byte   // start key of each range, which never changes
	reads     []*served                // highest read of each tenure
	writes    []*served                // lowest write of each tenure
	readAt    map[tenure]*served       // reads, indexed by tenure
	writeAt   map[tenure]*served       // writes, indexed by tenure
	highest   int64                    // highest wall clock of any process so far
	stamp     hlc.Timestamp            // highest hybrid clock of any process so far
	lead      time.Duration            // how far restarts may have advanced the clocks
	leadAt    int64                    // value of highest when lead was set
}

func newLeaseChecker(s *Sim) *leaseChecker {
	return &leaseChecker{
		sim: s, holders: map[ids.RangeID][]*node{}, committed: map[ids.RangeID]ids.Term{},
		first: map[leaderKey]uint64{}, starts: map[ids.RangeID][]byte{},
		readAt: map[tenure]*served{}, writeAt: map[tenure]*served{},
	}
}

// after checks the invariants that a node's event may have affected.
func (c *checker) after(n *node) {
	if !n.alive || n.table == nil {
		return
	}
	if n.leasesMoved {
		n.leasesMoved = false
		c.lease.checkNode(n)
	}
	c.lease.clock(n)
	c.sim.dormancy.afterEvent(n)
	if n.polled {
		n.polled = false
		c.tiles.checkNode(n)
	}
}

// checkNode verifies that no other node holds any of this node's leases. Acquiring a lease always
// involves an event on the acquiring node, but expiry does not, so checkNode checks whether each
// earlier holder still has the lease.
func (c *leaseChecker) checkNode(n *node) {
	n.table.EachLease(func(id ids.RangeID, term ids.Term) {
		c.sim.counters["leases_seen"]++
		if at := c.committed[id]; term < at {
			c.sim.fail("%s holds the lease of %s at term %d after a commit at term %d",
				n, id, term, at)
		}
		known, others := false, c.holders[id][:0]
		for _, m := range c.holders[id] {
			if m == n {
				known = true
			} else if other, ok := m.holds(id); !ok {
				continue
			} else {
				c.sim.fail("%s (term %d) and %s (term %d) both hold the lease of %s",
					m, other, n, term, id)
			}
			others = append(others, m)
		}
		if !known {
			others = append(others, n)
		}
		c.holders[id] = others
	})
}

// holds reports whether the node currently holds a range's lease. A frozen machine does not,
// because it serves nothing and its clocks are stopped.
func (n *node) holds(id ids.RangeID) (ids.Term, bool) {
	if !n.alive || n.table == nil || n.physical.frozenAt >= 0 {
		return 0, false
	}
	return n.table.HoldsLease(id)
}

// sent inspects a leader's message to learn whether its term has committed an entry. If so, no node
// may hold a lease from an earlier term.
func (c *leaseChecker) sent(id ids.RangeID, m *raftpb.Message) {
	k := leaderKey{id, m.GetTerm()}
	for _, e := range m.GetEntries() {
		if e.GetTerm() == m.GetTerm() {
			if at, ok := c.first[k]; !ok || e.GetIndex() < at {
				c.first[k] = e.GetIndex()
			}
			break
		}
	}
	at, ok := c.first[k]
	if !ok || m.GetCommit() < at || ids.Term(m.GetTerm()) <= c.committed[id] {
		return
	}
	term := ids.Term(m.GetTerm())
	c.committed[id] = term
	for _, n := range c.holders[id] {
		if held, ok := n.holds(id); ok && held < term {
			c.sim.fail("%s holds the lease of %s at term %d, but term %d has committed an entry",
				n, id, held, term)
		}
	}
}

// witness implements ranges.Witness for one process.
type witness struct{ n *node }

var _ ranges.Witness = (*witness)(nil)

// Read checks a read that is about to be served.
func (w *witness) Read(id ids.RangeID, term ids.Term, ts hlc.Timestamp, lease bool) {
	name := "reads_by_index"
	if lease {
		name = "reads_by_lease"
	}
	w.served(name, id, term, ts)
}

// FollowerRead checks a follower read, which constrains later leaders just as a leader's read does.
func (w *witness) FollowerRead(id ids.RangeID, term ids.Term, ts hlc.Timestamp) {
	w.served("follower_reads", id, term, ts)
}

func (w *witness) served(name string, id ids.RangeID, term ids.Term, ts hlc.Timestamp) {
	c := w.n.sim.checker.lease
	c.sim.counters[name]++
	c.sim.checker.tiles.served(w.n, id, ts)
	if me, ok := c.tenure(w.n, id, term); ok {
		c.read(w.n, me, ts)
	}
}

// Write checks that an evaluated write is above every read of its span.
func (w *witness) Write(id ids.RangeID, term ids.Term, ts hlc.Timestamp) {
	c := w.n.sim.checker.lease
	c.sim.checker.tiles.wrote(w.n, id, term)
	if me, ok := c.tenure(w.n, id, term); ok {
		c.written(w.n, me, ts)
	}
}

// read checks that no later leader has written at or below the read's timestamp.
func (c *leaseChecker) read(n *node, me *served, ts hlc.Timestamp) {
	for _, o := range c.writes {
		if o.ts <= ts && me.before(o) {
			c.sim.fail("%s served a read of %s at %d in term %d, but %s wrote at %d in term %d", n, me.id, ts, me.term, o.id, o.ts, o.term)
		}
	}
	c.note(&c.reads, c.readAt, me).raise(ts)
}

// written checks that neither this leader nor an earlier one has served a read at or above the
// write's timestamp.
func (c *leaseChecker) written(n *node, me *served, ts hlc.Timestamp) {
	for _, o := range c.reads {
		if o.ts >= ts && (o.before(me) || o.id == me.id && o.term == me.term) {
			c.sim.fail("%s wrote to %s at %d in term %d, but %s served a read at %d in term %d", n, me.id, ts, me.term, o.id, o.ts, o.term)
		}
	}
	c.note(&c.writes, c.writeAt, me).lower(ts)
}

// tenure returns a node's tenure of a range, or false if the replica is gone.
func (c *leaseChecker) tenure(n *node, id ids.RangeID, term ids.Term) (*served, bool) {
	start, ok := c.starts[id]
	if !ok {
		r, err := n.store.State().Replica(id)
		if err != nil || r == nil {
			return nil, false
		}
		start = r.Descriptor.Start
		c.starts[id] = start
	}
	d, _, ok := n.table.Route(start)
	if !ok || ids.RangeID(d.RangeId) != id {
		return nil, false
	}
	return &served{tenure: tenure{id, term, d.Generation}, start: d.Start, end: d.End}, true
}

// before reports whether b overlaps a and succeeds it, either in a later term of the same range or
// in a later generation of another range.
func (a *served) before(b *served) bool {
	if a.id == b.id {
		return a.term < b.term && overlap(a, b)
	}
	return a.gen < b.gen && overlap(a, b)
}

func overlap(a, b *served) bool {
	return bytes.Compare(a.start, b.end) < 0 && bytes.Compare(b.start, a.end) < 0
}

func (c *leaseChecker) note(
	list *[]*served, at map[tenure]*served, me *served,
) *served {
	if o := at[me.tenure]; o != nil {
		return o
	}
	me.ts = 0
	at[me.tenure] = me
	*list = append(*list, me)
	return me
}

func (a *served) raise(ts hlc.Timestamp) { a.ts = max(a.ts, ts) }

func (a *served) lower(ts hlc.Timestamp) {
	if a.ts == 0 || ts < a.ts {
		a.ts = ts
	}
}

// clock checks that the node's hybrid clock is not too far ahead of the highest wall clock. After a
// restart, the hybrid clock may start up to clocksync.BoundWindow ahead. Each further restart adds
// a fraction of that window (hlc.Hybrid.NextBound), until the wall clocks catch up.
func (c *leaseChecker) clock(n *node) {
	c.highest = max(c.highest, n.physical.Wall())
	c.stamp = max(c.stamp, n.clock.Peek())
	limit := max(clocksync.BoundWindow, c.sim.options.Promise) + c.leadNow() +
		futureReads + clockSlack
	if ahead := n.clock.Peek().Wall() - c.highest; ahead > limit.Milliseconds() {
		c.sim.fail("the clock of %s is %d ms ahead of every wall clock; the limit is %s",
			n, ahead, limit)
	}
}

// future returns a read timestamp that is at or above every timestamp issued so far, and at least
// the given duration ahead of the highest wall clock.
func (c *leaseChecker) future(ahead time.Duration) hlc.Timestamp {
	return max(c.stamp, hlc.New(c.highest+ahead.Milliseconds(), 0))
}

// clockSlack is the tolerance for accumulated clock errors of a few milliseconds each.
const clockSlack = 100 * time.Millisecond

// futureReads is how far into the future clients may read.
const futureReads = 400 * time.Millisecond

// leadNow returns how far the hybrid clocks may still be ahead because of restarts. The allowance
// shrinks as the highest wall clock advances rather than as virtual time passes, because the
// machines whose wall clocks are furthest ahead may be frozen.
func (c *leaseChecker) leadNow() time.Duration {
	return max(0, c.lead-time.Duration(c.highest-c.leadAt)*time.Millisecond)
}

// restarted allows the hybrid clocks to run further ahead of the wall clocks, because a restarted
// process starts at its persisted clock bound.
func (c *leaseChecker) restarted() {
	c.lead, c.leadAt = c.leadNow()+clocksync.BoundWindow/4, c.highest
}
