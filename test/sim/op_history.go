package sim

import (
	"bytes"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/test/history"
)

// txnKeys returns the keys that transactions use. The nemesis splits ranges between them.
func txnKeys() []string {
	return []string{"k/1/t", "k/5/t", "k/9/t", "k/d/t", "n/1/t", "n/4/t", "n/9/t", "q/t"}
}

// txnSpan returns a span that covers txnKeys, along with some other keys.
func txnSpan() (start, end []byte) { return userKey("k/"), userKey("r") }

// never is the end time of an operation whose outcome is unknown.
const never = time.Duration(math.MaxInt64)

// txnOp is a transaction or a single operation.
type txnOp struct {
	name       string
	value      string // unique value that it writes to every key
	start, end time.Duration
	order      history.Order
	failed     bool // its client was told that it wrote nothing
	reads      []history.Row
	readAt     hlc.Timestamp // 0 if it is not known
	wrote      []string
	deleted    string        // the key of wrote that it deletes, if any
	adds       []string      // the counters to which it adds
	addition   history.Row   // what it adds to each of them
	overflows  bool          // it was refused because of a counter's value
	at         hlc.Timestamp // timestamp of its versions; 0 if none or unknown
}

// keyRead returns a read of a key's version, which is 0 if the key was absent.
func keyRead[V ~uint64](key string, version V) history.Row {
	return history.Row{Key: key, Version: uint64(version), Absent: version == 0}
}

// observed returns the operation as its client saw it, without its writes.
func (d *txnOp) observed() *history.Op {
	o := &history.Op{
		Kind: d.name + " " + d.value, Order: d.order, Reads: d.reads, Snapshot: uint64(d.readAt),
		Call: int64(d.start), Return: int64(d.end), Began: time.Time{}.Add(d.start),
		Overflows: d.overflows,
	}
	switch {
	case d.failed:
		o.Outcome = history.Refused
	case d.end == never:
		o.Outcome = history.Unknown
	default:
		o.Ended = time.Time{}.Add(d.end)
	}
	return o
}

func (d *txnOp) String() string {
	return fmt.Sprintf("%s, wrote %v at %d", d.observed(), d.wrote, d.at)
}

// txnHistory records the operations on txnKeys, and every version of those keys that any store has
// held.
type txnHistory struct {
	sim      *Sim
	ops      []*txnOp
	byValue  map[string]*txnOp
	versions map[string]map[hlc.Timestamp]history.Row
	upTo     map[*node]map[string]hlc.Timestamp // highest version read from each store
}

func newTxnHistory(s *Sim) *txnHistory {
	c := &txnHistory{
		sim: s, byValue: map[string]*txnOp{}, upTo: map[*node]map[string]hlc.Timestamp{},
		versions: map[string]map[hlc.Timestamp]history.Row{},
	}
	for _, k := range txnKeys() {
		c.versions[k] = map[hlc.Timestamp]history.Row{}
	}
	return c
}

// begin adds an operation, whose outcome is unknown until it completes.
func (c *txnHistory) begin(name string) *txnOp {
	d := &txnOp{
		name: name, value: fmt.Sprintf("t%d", len(c.ops)), start: c.sim.loop.now, end: never,
	}
	if d.addition.Delta = 1; c.sim.adding != nil {
		c.sim.adding.draw(d)
	}
	c.ops = append(c.ops, d)
	c.byValue[d.value] = d
	return d
}

// wrote records the response to a write.
func (c *txnHistory) wrote(d *txnOp, r *kv.Response) {
	switch applied, unknown := outcome(r); {
	case applied:
		d.end = c.sim.loop.now
		if d.at != 0 && d.at != r.Timestamp {
			c.sim.fail("the write was stored at %d, but the client was told %d: %s",
				d.at, r.Timestamp, d)
		}
		d.at = r.Timestamp
	case !unknown:
		d.failed = true
	}
}

// collect reads new versions from the stores.
func (c *txnHistory) collect() {
	for _, n := range c.sim.machines {
		if n.store != nil {
			c.collectFrom(n)
		}
	}
}

func (c *txnHistory) collectFrom(n *node) {
	if c.upTo[n] == nil {
		c.upTo[n] = map[string]hlc.Timestamp{}
	}
	for _, k := range txnKeys() {
		if err := c.collectKey(n, k); err != nil {
			c.sim.fail("read the versions of %s on %s: %v", k, n, err)
		}
	}
}

// collectKey reads a key's versions above those already read from the node.
func (c *txnHistory) collectKey(n *node, name string) error {
	it, err := n.store.State().DB().NewIter(nil)
	if err != nil {
		return err
	}
	defer func() { _ = it.Close() }()
	key, last := userKey("%s", name), c.upTo[n][name]
	for ok := it.SeekGE(mvcc.AppendKey(nil, key, hlc.MaxTimestamp)); ok; ok = it.Next() {
		k, at, versioned := mvcc.DecodeKey(it.Key())
		if !versioned || !bytes.Equal(k, key) || at <= last {
			break
		}
		c.upTo[n][name] = max(c.upTo[n][name], at)
		raw, err := it.ValueAndErr()
		if err != nil {
			return err
		}
		v, err := mvcc.DecodeValue(raw)
		if err != nil {
			return err
		}
		c.found(n, name, at, &v)
	}
	return it.Error()
}

// found records a version read from a store. Each value is unique and identifies the operation that
// wrote it. A deletion has no value, so its writer is identified later, from the operation's
// response or its other writes.
func (c *txnHistory) found(n *node, key string, at hlc.Timestamp, v *mvcc.Version) {
	d := c.byValue[string(v.Value)]
	row := history.Row{
		Key: key, Value: string(v.Value), Version: uint64(at), Absent: v.Tombstone,
		Expires: v.Expiry,
	}
	if was, known := c.versions[key][at]; known {
		if was != row {
			c.sim.fail("%s has %q in %s at %d, but another store has a different value", n, v.Value, key, at)
		}
		return
	}
	c.versions[key][at] = row
	c.sim.adding.noteWriters(key, at, v)
	switch {
	case v.Tombstone:
	case d == nil && c.sim.adding != nil: // a sum, which package history checks
	case d == nil || !slices.Contains(d.wrote, key):
		c.sim.fail("%s has %q in %s at %d, which no operation wrote", n, v.Value, key, at)
	case d.at != 0 && d.at != at:
		c.sim.fail("%s has %s at %d, which conflicts with %s", n, key, at, d)
	default:
		d.at = at
	}
}

// gcEligibleAge is the age at which a version may be garbage collected: the GC window minus the
// maximum clock offset.
const gcEligibleAge = 4 * time.Second

// check verifies the history at the end of a run.
func (c *txnHistory) check() error {
	c.collect()
	var ops []*history.Op
	for _, d := range c.ops {
		o := d.observed()
		ops = append(ops, o)
		if c.sim.adding != nil && len(d.adds) > 0 {
			o.Writes = d.writesWithAdditions()
			continue
		}
		if d.at == 0 {
			continue // it has had no effect, or is a deletion with an unknown outcome
		}
		if d.failed {
			return fmt.Errorf("a write was applied although its client was told that it failed: %s", d)
		}
		age := d.end - time.Duration(d.at.Wall()-epoch)*time.Millisecond
		for _, k := range d.wrote {
			if v, there := c.versions[k][d.at]; there {
				o.Writes = append(o.Writes, v)
			} else if age <= gcEligibleAge { // or it was collected before it could be observed
				return fmt.Errorf("no store ever held %s at %d: %s", k, d.at, d)
			}
		}
	}
	var changes []history.Row
	for _, k := range txnKeys() {
		for _, at := range slices.Sorted(maps.Keys(c.versions[k])) {
			changes = append(changes, c.versions[k][at])
			if c.versions[k][at].Expires != 0 {
				c.sim.count("expiries_checked")
			}
		}
	}
	c.sim.counters["versions_checked"] += len(changes)
	if found := history.Check(ops, txnKeys(), changes); len(found) > 0 {
		return found[0]
	}
	c.sim.adding.countCoverage(ops)
	return c.sim.adding.checkWriters()
}

// released checks a request to delete a commit record: no leader may still hold one of the
// transaction's locks, unless it is marked as committed.
func (c *txnHistory) released(r *kv.Request) {
	if r.Verb != kv.VerbResolve || r.Flags&kv.FlagDone == 0 {
		return
	}
	for _, n := range c.sim.machines {
		for _, k := range txnKeys() {
			id, _, _ := pick(n, userKey("%s", k))
			if _, leads := n.holds(id); !leads {
				continue
			}
			locks, _, err := mvcc.Txns(n.store.State().DB(), userKey("%s", k), userKey("%s0", k))
			if err != nil {
				c.sim.fail("read the locks of %s: %v", n, err)
			}
			for i := range locks {
				l := &locks[i]
				if txnOf(l.Version.Identity) == txnOf(r.Identity) && l.CommittedAt == 0 {
					c.sim.fail("the commit record at %d is being deleted, but %s still has its lock on %s",
						r.Timestamp, n, k)
				}
			}
		}
	}
}

// leftovers returns an error if any store still holds a lock or a commit record.
func (s *Sim) leftovers() error {
	for _, n := range s.machines {
		for _, r := range n.replicas() {
			if mvcc.StatsFromProto(r.Applied.Stats).Intents == 0 {
				continue
			}
			locks, records, err := mvcc.Txns(n.store.State().DB(), r.Descriptor.Start,
				r.Descriptor.End)
			if err != nil {
				return err
			}
			if len(locks) > 0 {
				return fmt.Errorf("%s has a lock on %q, acquired at %d by a transaction with anchor %q", n, locks[0].Key, locks[0].At, locks[0].Anchor)
			}
			for i := range records {
				if records[i].Committed {
					return fmt.Errorf("%s has a commit record at %d for anchor %q",
						n, records[i].At, records[i].Anchor)
				}
			}
		}
	}
	return nil
}
