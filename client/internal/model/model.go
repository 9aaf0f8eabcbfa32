// Package model is an in-memory model of a cluster, without disks, Raft or real time. It executes
// one request at a time; client tests add their own simulated network and faults. It follows the
// node protocol (package proto/kv): it redirects requests, rejects those that extend beyond a
// range, and deduplicates writes by their write ID.
//
// Each range has its own clock, which advances only through requests, so the clocks can drift
// arbitrarily far apart.
//
// A Cluster is not safe for concurrent use.
package model

import (
	"bytes"
	"fmt"
	"slices"
	"sort"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Version is one version of a key.
type Version struct {
	At       hlc.Timestamp
	Value    []byte
	Expiry   int64
	Deleted  bool
	Marks    rows.Marks
	Identity kv.Identity
}

// Range is a range's descriptor, leader and clock.
type Range struct {
	Desc   *metapb.RangeDescriptor
	Leader ids.NodeID
	Clock  hlc.Timestamp
	// Frozen, if not nil, is returned for every request. It simulates a range that is being merged
	// into its left neighbour.
	Frozen *kv.Response
	// Dormant lets any node serve watches that have no change to deliver. A write clears it.
	Dormant bool

	servedBy    ids.NodeID    // the leader at the last request
	servedSince hlc.Timestamp // the clock when that changed
}

// Cluster is the state of the model.
type Cluster struct {
	Nodes    int
	Ranges   []*Range
	Keys     map[string][]Version // oldest first
	PageRows int                  // maximum rows per page
	Applied  map[kv.Identity]int  // how many times each write was applied
	Oldest   hlc.Timestamp        // reads below this timestamp are refused
	// KeptAlive, if not nil, is called for every keep-alive of an existing session.
	KeptAlive func(*kv.Request)

	nextRange uint64
	index     index
	watchable hlc.Timestamp // see ExpirePositions
	skippedTo hlc.Timestamp // see SkipTo
	locks     map[string]*lock
	outcomes  map[txn]outcome
	stamps    map[ids.NodeID]hlc.Timestamp // the last of each node
	holds     []*hold
}

// New returns a cluster with one range, [UserPrefix, EndPrefix), which node 1 leads.
func New(nodes int) *Cluster {
	c := &Cluster{
		Nodes: nodes, Keys: make(map[string][]Version), PageRows: 100,
		Applied: make(map[kv.Identity]int), nextRange: 3,
		locks: make(map[string]*lock), outcomes: make(map[txn]outcome),
		index: newIndex(), stamps: make(map[ids.NodeID]hlc.Timestamp),
	}
	d := &metapb.RangeDescriptor{
		RangeId: 2, Start: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix}, Generation: 1,
	}
	for n := range nodes {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			NodeId: uint64(n + 1), ReplicaId: uint64(n + 1),
		})
	}
	c.Ranges = []*Range{{Desc: d, Leader: 1, Clock: 1000}}
	return c
}

// AddSystemRange adds the system range, which stores sessions.
func (c *Cluster) AddSystemRange() {
	d := proto.CloneOf(c.Ranges[0].Desc)
	d.RangeId, d.Start, d.End = 1, []byte{kv.SystemPrefix}, []byte{kv.UserPrefix}
	c.Ranges = slices.Insert(c.Ranges, 0, &Range{Desc: d, Leader: 1, Clock: c.Ranges[0].Clock})
}

// Holder returns the range that holds an internal key.
func (c *Cluster) Holder(key []byte) *Range {
	i := sort.Search(len(c.Ranges), func(i int) bool {
		return bytes.Compare(c.Ranges[i].Desc.Start, key) > 0
	})
	if i == 0 {
		return nil
	}
	return c.Ranges[i-1]
}

// Split splits the range that contains an internal key at that key, and returns false if the range
// starts there.
func (c *Cluster) Split(key []byte) bool {
	r := c.Holder(key)
	if r == nil || bytes.Equal(r.Desc.Start, key) {
		return false
	}
	left := proto.CloneOf(r.Desc)
	right := proto.CloneOf(r.Desc)
	left.Generation++
	right.Generation++
	left.End, right.Start = key, key
	right.RangeId = c.nextRange
	c.nextRange++
	r.Desc = left
	c.Ranges = slices.Insert(c.Ranges, slices.Index(c.Ranges, r)+1, &Range{
		Desc: right, Leader: r.Leader, Clock: r.Clock,
		servedBy: r.servedBy, servedSince: r.servedSince,
	})
	return true
}

// Merge merges the range that contains an internal key with its right neighbour. As on real nodes,
// the result keeps the left range's ID and leader, and its generation exceeds both. It returns
// false if there is no neighbour.
func (c *Cluster) Merge(key []byte) bool {
	left := c.Holder(key)
	i := slices.Index(c.Ranges, left)
	if left == nil || i+1 == len(c.Ranges) {
		return false
	}
	right := c.Ranges[i+1]
	d := proto.CloneOf(left.Desc)
	d.End, d.Generation = right.Desc.End, max(d.Generation, right.Desc.Generation)+1
	left.Desc, left.Clock, left.Frozen = d, max(left.Clock, right.Clock), nil
	left.servedSince = max(left.Clock, c.stamps[left.Leader]) + 1
	left.Clock = left.servedSince
	c.Ranges = slices.Delete(c.Ranges, i+1, i+2)
	return true
}

// Handle returns a node's response to a request.
func (c *Cluster) Handle(node ids.NodeID, r *kv.Request) *kv.Response {
	out := &kv.Response{}
	if !r.Verb.Known() {
		out.Code = kv.CodeUnknownVerb
	} else if r.Verb == kv.VerbCollectClocks {
		for _, rg := range c.Ranges {
			out.Timestamp = max(out.Timestamp, rg.Clock)
		}
	} else if refuse(r, out) {
		out.ID = r.ID
		return out
	} else if r.Verb == kv.VerbNodeTimestamp {
		c.nodeTimestamp(node, r, out)
	} else if r.Verb == kv.VerbNodeRead {
		c.nodeRead(node, r, out)
	} else if rg := c.admit(node, r, out); rg != nil {
		c.serve(rg, r, out)
	}
	out.ID = r.ID
	return out
}

func (c *Cluster) nodeTimestamp(node ids.NodeID, r *kv.Request, out *kv.Response) {
	for _, rg := range c.Ranges {
		if d := rg.Desc; rg.Leader == node && rg.Frozen == nil &&
			bytes.Compare(d.Start, r.End) < 0 && bytes.Compare(r.Key, d.End) < 0 {
			out.Timestamp = max(out.Timestamp, rg.Clock)
			out.Rows = append(out.Rows, kv.KeyValue{Key: d.Start, Value: d.End})
		}
	}
}

// admit returns the request's range if the node may serve it, and otherwise fills in the rejection.
func (c *Cluster) admit(node ids.NodeID, r *kv.Request, out *kv.Response) *Range {
	key := r.Key
	rg := c.Holder(key)
	keys := r.Verb.Keys()
	span := keys == kv.Span || keys == kv.KeyAndSpan || keys == kv.SpanAndChecks
	switch {
	case rg == nil:
		out.Code, out.Message = kv.CodeInvalid, "key outside the user keyspace"
	case span && r.Verb != kv.VerbDeleteRange && bytes.Compare(r.End, rg.Desc.End) > 0:
		out.Code = kv.CodeWrongRange
		out.Descriptors = c.descriptors(key, r.End)
	case rg.Leader != node && !followerServes(rg, r):
		out.Code, out.Leader = kv.CodeNotLeader, rg.Leader
	case rg.Frozen != nil:
		if *out = *rg.Frozen; out.Code == kv.CodeNotLeader {
			out.Leader = rg.Leader
		}
	default:
		return rg
	}
	return nil
}

// followerServes reports whether a follower may serve a read. All future writes will be above the
// range's clock.
func followerServes(rg *Range, r *kv.Request) bool {
	return r.Flags&kv.FlagAnyCopy != 0 && r.Timestamp != 0 && r.Timestamp <= rg.Clock
}

func (c *Cluster) descriptors(start, end []byte) (all [][]byte) {
	for _, rg := range c.Ranges {
		if bytes.Compare(rg.Desc.End, start) > 0 &&
			(bytes.Equal(rg.Desc.Start, c.Holder(start).Desc.Start) ||
				bytes.Compare(rg.Desc.Start, end) < 0) {
			if b, err := proto.Marshal(rg.Desc); err == nil {
				all = append(all, b)
			}
		}
	}
	return all
}

// serve runs an admitted request.
func (c *Cluster) serve(rg *Range, r *kv.Request, out *kv.Response) {
	read := r.Verb.Reads()
	rg.Dormant = rg.Dormant && read
	if read && r.Timestamp != 0 && r.Timestamp < c.Oldest {
		out.Code = kv.CodeBelowThreshold
		out.Message = "data at that timestamp has been garbage collected"
		return
	}
	if read && r.Timestamp.Wall()-rg.Clock.Wall() > kv.FutureVersion.Milliseconds() {
		out.Code, out.Message = kv.CodeInvalid, "the version is in the future"
		return
	}
	c.noteLeader(rg)
	rg.Clock = max(rg.Clock, r.Timestamp, r.Identity.Floor)
	c.expire(rg)
	at := r.Timestamp
	if at == 0 {
		at = rg.Clock
	}
	if c.held(r, out) || c.blocked(r, at, out) {
		return
	}
	c.execute(rg, r, at, out)
}

// execute runs a request that no lock blocks. at is the timestamp of a read.
func (c *Cluster) execute(rg *Range, r *kv.Request, at hlc.Timestamp, out *kv.Response) {
	switch r.Verb {
	case kv.VerbLock:
		c.lock(rg, r, out)
	case kv.VerbRefresh:
		c.refresh(rg, r, out)
	case kv.VerbDecide:
		c.decide(r, out)
	case kv.VerbResolve:
		c.resolve(r, out)
	case kv.VerbHeartbeat:
		c.heartbeat(r)
	case kv.VerbQueryLock: // the model stages no locks, like a cluster that is not finalized
	case kv.VerbReserve:
		c.reserve(rg, r, out)
	case kv.VerbChooseSnapshot:
		c.chooseSnapshot(r, out)
	case kv.VerbReadTimestamp:
		out.Timestamp = rg.Clock
	case kv.VerbGet:
		if v, ok := c.at(r.Key, at); ok {
			out.Found, out.Value, out.Timestamp, out.Expiry = true, v.Value, v.At, v.Expiry
		} else {
			out.Code = kv.CodeNotFound
		}
		if r.Flags&kv.FlagInstant != 0 {
			out.Instant, out.Count = at, c.exact(rg, r)
		}
		out.Quiet = c.quiet(rg, r, kv.Check{Key: r.Key})
	case kv.VerbScan:
		c.scan(r, at, out)
		out.Count, out.Quiet = c.exact(rg, r), c.quiet(rg, r, checkedSpan(r, out))
	case kv.VerbExport: // only as the probe with which a backup watch finds a leader
		out.Timestamp, out.ResumeKey = at, r.End
		if r.Flags != kv.FlagKeysOnly || r.Limit != 1 {
			out.Code, out.Message = kv.CodeUnknownVerb, "the in-memory cluster cannot export rows"
		}
	case kv.VerbDeleteRange:
		c.deleteRange(rg, r, out)
	case kv.VerbAtomic:
		c.atomic(rg, r, out)
	case kv.VerbCommit:
		c.commit(rg, r, out)
	case kv.VerbPut, kv.VerbDelete, kv.VerbCompareAndSwap:
		op := kv.Op{
			Key: r.Key, Value: r.Value, Expected: r.Expected, Expect: r.Expect,
			ExpectedVersion: r.ExpectedVersion, Lifetime: r.Lifetime,
			Delete: r.Verb == kv.VerbDelete || r.Flags&kv.FlagDelete != 0,
			Marks:  r.Marks(), SparesLock: r.SparesLock(),
		}
		c.write(rg, []kv.Op{op}, r.Identity, out)
	case kv.VerbAdd:
		c.add(rg, r, out)
	case kv.VerbKeepAlive:
		c.keepAlive(r, out)
	default:
		out.Code, out.Message = kv.CodeUnknownVerb, "the in-memory cluster does not support this verb"
	}
}

// at returns the version of a key at a timestamp, and whether the key exists there. At
// hlc.MaxTimestamp it returns the newest version, which expire has already checked.
func (c *Cluster) at(key []byte, at hlc.Timestamp) (Version, bool) {
	all := c.Keys[string(key)]
	n := sort.Search(len(all), func(i int) bool { return all[i].At > at })
	if n == 0 {
		return Version{}, false
	}
	v := all[n-1]
	return v, !v.Deleted && (at == hlc.MaxTimestamp || !kv.Expired(v.Expiry, at))
}

// done returns the version of key that the write with this ID created, if any.
func (c *Cluster) done(key []byte, id kv.Identity) (Version, bool) {
	for _, v := range slices.Backward(c.Keys[string(key)]) {
		if v.At <= id.Floor {
			break
		}
		if v.Identity == id {
			return v, true
		}
	}
	return Version{}, false
}

// write applies all writes of one request, or none.
func (c *Cluster) write(rg *Range, ops []kv.Op, id kv.Identity, out *kv.Response) {
	if id.Client == 0 || id.Floor == 0 {
		out.Code, out.Message = kv.CodeInternal, fmt.Sprintf("write has no write ID: %+v", id)
		return
	}
	for i := range ops {
		if v, again := c.done(ops[i].Key, id); again {
			out.Timestamp = v.At
			return
		}
	}
	if c.refuseLockKeys(ops, out) {
		return
	}
	newest := rg.Clock
	for i := range ops {
		o := &ops[i]
		v, found := c.at(o.Key, hlc.MaxTimestamp)
		newest = max(newest, v.At)
		if !holds(o, v, found) {
			out.Code, out.Found, out.Value = kv.CodeConflict, found, v.Value
			if found {
				out.Timestamp = v.At
			}
			if len(ops) > 1 {
				out.Operation = uint32(i + 1)
			}
			return
		}
	}
	if ops = c.evaluate(ops, out); ops == nil {
		return
	}
	rg.Clock = newest + 1
	for i := range ops {
		o := &ops[i]
		c.store(string(o.Key), Version{
			At: rg.Clock, Value: bytes.Clone(o.Value), Deleted: o.Delete, Identity: id,
			Expiry: o.Lifetime.Expiry(rg.Clock), Marks: o.Marks,
		})
	}
	c.Applied[id]++
	out.Timestamp = rg.Clock
}

func (c *Cluster) add(rg *Range, r *kv.Request, out *kv.Response) {
	if v, again := c.done(r.Key, r.Identity); again {
		out.Timestamp, out.Value = v.At, v.Value
		return
	}
	v, found := c.at(r.Key, hlc.MaxTimestamp)
	add := kv.Op{Key: r.Key, Value: r.Value, Lifetime: r.Lifetime, Add: true}
	if add.SparesLock = r.SparesLock(); c.refuseLockKeys([]kv.Op{add}, out) {
		return
	}
	c.write(rg, []kv.Op{add}, r.Identity, out)
	if out.Code == kv.CodeInvalid {
		out.Code, out.Found, out.Timestamp, out.Operation = kv.CodeConflict, found, v.At, 0
	}
	v, _ = c.at(r.Key, hlc.MaxTimestamp)
	out.Value = v.Value
}

// evaluate returns the writes with the values, marks and lifetimes that they give their keys. If
// an addition fails, it fills in the response and returns nil.
func (c *Cluster) evaluate(ops []kv.Op, out *kv.Response) []kv.Op {
	ops = slices.Clone(ops)
	for i := range ops {
		o, ok := &ops[i], true
		v, found := c.at(o.Key, hlc.MaxTimestamp)
		var value []byte
		if found {
			value = append([]byte{}, v.Value...)
		}
		o.Marks = kv.MarksOfWrite(o.Key, o.Marks, o.Delete, v.Marks, found)
		if o.Lifetime = o.Lifetime.Replacing(v.Expiry, o.Add); o.Add {
			o.Value, ok = kv.Sum(value, o.Value)
		}
		if !ok {
			out.Code, out.Operation = kv.CodeInvalid, uint32(i+1)
			out.Message = "the value or the sum is not a 64-bit integer"
			return nil
		}
	}
	return ops
}

func holds(o *kv.Op, v Version, found bool) bool {
	switch o.Expect {
	case kv.ExpectAbsent:
		return !found
	case kv.ExpectExists:
		return found
	case kv.ExpectValue:
		return found && bytes.Equal(v.Value, o.Expected)
	case kv.ExpectVersion:
		return found && v.At == o.ExpectedVersion
	case kv.ExpectUnchanged:
		return v.At <= o.ExpectedVersion
	default:
		return true
	}
}

func (c *Cluster) atomic(rg *Range, r *kv.Request, out *kv.Response) {
	for i := range r.Ops {
		if k := r.Ops[i].Key; c.Holder(k) != rg {
			out.Code = kv.CodeCrossRange
			return
		}
	}
	for i := range r.Checks {
		s := r.Checks[i]
		if c.Holder(s.Key) != rg || bytes.Compare(s.End, rg.Desc.End) > 0 {
			out.Code = kv.CodeCrossRange
			return
		}
		_, again := c.done(r.Ops[0].Key, r.Identity)
		if !again && !c.unchanged(s, r.ExpectedVersion) {
			out.Code = kv.CodeConflict
			return
		}
	}
	if o, known := c.outcomes[txnOf(r.Identity)]; known && !o.commit {
		out.Code = kv.CodeLocked
		return
	}
	c.write(rg, r.Ops, r.Identity, out)
}

func (c *Cluster) deleteRange(rg *Range, r *kv.Request, out *kv.Response) {
	if r.Timestamp == 0 {
		out.Code, out.Message = kv.CodeInternal, "range deletion has no timestamp"
		return
	}
	at, page := max(rg.Clock, r.Timestamp)+1, *r
	if bytes.Compare(r.End, rg.Desc.End) > 0 {
		page.End, out.Descriptors = rg.Desc.End, c.descriptors(r.Key, rg.Desc.End)
		out.More, out.ResumeKey = true, page.End
	}
	for k := range c.keysAt(0, page.Key, page.End, false) {
		if int(out.Count) == c.PageRows {
			out.More, out.ResumeKey = true, []byte(k)
			break
		}
		v, found := c.at([]byte(k), hlc.MaxTimestamp)
		if v.Marks.OfLock() {
			if found && v.At <= r.Timestamp && kv.TicketsArePast(v.Value, r.Timestamp) &&
				c.isFreeLock(k, page.End) {
				c.store(k, Version{At: at, Deleted: true, Marks: rows.MarkLock})
			}
			continue
		}
		if !found && v.Identity.Client == r.Identity.Client &&
			v.Identity.Sequence == r.Identity.Sequence {
			out.Count++ // deleted by an earlier attempt
			continue
		}
		if found && v.At <= r.Timestamp {
			c.store(k, Version{At: at, Deleted: true, Identity: r.Identity})
			out.Count++
		}
	}
	rg.Clock = at
	out.Timestamp = at
}

// Lookup implements the Lookup RPC of package adminpb.
func (c *Cluster) Lookup(r *adminpb.LookupRequest) *adminpb.LookupReply {
	out := &adminpb.LookupReply{}
	ranges := c.Ranges
	if r.Reverse {
		ranges = slices.Clone(ranges)
		slices.Reverse(ranges)
	}
	for _, rg := range ranges {
		var hit bool
		switch holds := bytes.Compare(rg.Desc.Start, r.Start) <= 0 &&
			bytes.Compare(r.Start, rg.Desc.End) < 0; {
		case r.Reverse && len(r.End) > 0:
			hit = bytes.Compare(rg.Desc.Start, r.Start) < 0 && bytes.Compare(rg.Desc.End, r.End) > 0
		case r.Reverse:
			hit = bytes.Compare(rg.Desc.Start, r.Start) < 0 &&
				bytes.Compare(r.Start, rg.Desc.End) <= 0
		case len(r.End) == 0:
			hit = holds
		default:
			hit = bytes.Compare(rg.Desc.End, r.Start) > 0 && bytes.Compare(rg.Desc.Start, r.End) < 0
		}
		if hit && (r.Limit == 0 || len(out.Ranges) < int(r.Limit)) {
			out.Ranges = append(out.Ranges, &adminpb.RangeInfo{
				Descriptor_: proto.CloneOf(rg.Desc), LeaderNode: uint64(rg.Leader),
				Dormant: rg.Dormant,
			})
		}
	}
	return out
}
