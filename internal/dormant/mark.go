package dormant

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Mark describes a dormant replica. It has the same bytes on disk, in memory and in reports. A node
// may hold millions, so it is one allocation without pointers. Its parts are varints and strings
// with a varint length, in this order:
//
//	start, end
//	range ID, generation, term, index, last leader's node, GC due time, expiry due time, newest
//	number of voters, and the node and replica ID of each
//	next replica ID, sticky until, recoveries, GC threshold, offline, not before
//	the nine statistics
//	the other fields of the descriptor, as protobuf
//
// Later releases may append parts.
type Mark string

// Header is the part of a mark that can be read without an allocation.
type Header struct {
	Range      ids.RangeID
	Generation ids.Generation
	Term       ids.Term
	Index      ids.Index  // the last entry, which is applied
	Leader     ids.NodeID // the leader of Term
	// When the range must collect garbage, and delete expired keys, in Unix milliseconds. 0 means
	// that it has none.
	GCDue, ExpiryDue int64
	// Newest is at or above all versions in the replica, and the leader's clock when it slept.
	Newest hlc.Timestamp
}

// Contents is a decoded mark.
type Contents struct {
	Header
	Descriptor *metapb.RangeDescriptor // it has only voters, and is not being merged
	Stats      *metapb.RangeStats
	Threshold  hlc.Timestamp
	// The range's mode or its closed spans may refuse any read, or those below a timestamp.
	Offline   bool
	NotBefore hlc.Timestamp
}

// MaxVoters is the most voters that a dormant range can have.
const MaxVoters = 16

func statsFields(s *metapb.RangeStats) [9]*int64 {
	return [...]*int64{&s.Keys, &s.Versions, &s.Tombstones, &s.KeyBytes, &s.ValueBytes,
		&s.LiveBytes, &s.Intents, &s.GarbageBytes, &s.Expiring}
}

// Encode returns the mark. It takes the range ID and the generation from the descriptor.
func (c *Contents) Encode() Mark {
	d, b := c.Descriptor, make([]byte, 0, 256)
	put := func(all ...uint64) {
		for _, v := range all {
			b = binary.AppendUvarint(b, v)
		}
	}
	putBytes := func(s []byte) { b = append(binary.AppendUvarint(b, uint64(len(s))), s...) }
	putBytes(d.Start)
	putBytes(d.End)
	put(d.RangeId, d.Generation, uint64(c.Term), uint64(c.Index), uint64(c.Leader),
		uint64(c.GCDue), uint64(c.ExpiryDue), uint64(c.Newest), uint64(len(d.Replicas)))
	for _, p := range d.Replicas {
		put(p.GetNodeId(), p.GetReplicaId())
	}
	var offline uint64
	if c.Offline {
		offline = 1
	}
	put(d.NextReplicaId, uint64(d.StickyUntil), d.Settled, uint64(c.Threshold), offline,
		uint64(c.NotBefore))
	for _, field := range statsFields(c.Stats) {
		put(uint64(*field))
	}
	rest := proto.CloneOf(d)
	rest.RangeId, rest.Generation, rest.Start, rest.End, rest.Replicas = 0, 0, nil, nil, nil
	rest.NextReplicaId, rest.StickyUntil, rest.Settled = 0, 0, 0
	encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(rest) // it has no strings
	putBytes(encoded)
	return Mark(b)
}

// reader decodes the parts of a mark. After an error it returns zero values.
type reader struct {
	rest    string
	damaged bool
}

func (r *reader) number() (v uint64) {
	for i := 0; i < len(r.rest) && i < binary.MaxVarintLen64; i++ {
		c := r.rest[i]
		if v |= uint64(c&0x7f) << (7 * i); c < 0x80 {
			r.rest = r.rest[i+1:]
			return v
		}
	}
	r.rest, r.damaged = "", true
	return 0
}

func (r *reader) text() string {
	n := r.number()
	if n > uint64(len(r.rest)) {
		r.rest, r.damaged = "", true
		return ""
	}
	s := r.rest[:n]
	r.rest = r.rest[n:]
	return s
}

func (r *reader) header() Header {
	return Header{
		Range: ids.RangeID(r.number()), Generation: ids.Generation(r.number()),
		Term: ids.Term(r.number()), Index: ids.Index(r.number()), Leader: ids.NodeID(r.number()),
		GCDue: int64(r.number()), ExpiryDue: int64(r.number()), Newest: hlc.Timestamp(r.number()),
	}
}

// voters returns the encoded voters, including their number.
func (r *reader) voters() string {
	from, n := r.rest, r.number()
	r.damaged = r.damaged || n == 0 || n > MaxVoters
	for range 2 * min(n, MaxVoters) {
		r.damaged = r.number() == 0 || r.damaged
	}
	return from[:len(from)-len(r.rest)]
}

// numbersAfterVoters is how many varints follow the voters.
const numbersAfterVoters = 6 + 9

// Parse checks the bytes of a mark, and copies them. The methods of the result cannot fail.
func Parse(data []byte) (Mark, error) {
	m := Mark(data)
	r := reader{rest: string(m)}
	start, end, h := r.text(), r.text(), r.header()
	r.voters()
	for range numbersAfterVoters {
		r.number()
	}
	if rest := r.text(); rest != "" {
		d := &metapb.RangeDescriptor{}
		if err := proto.Unmarshal([]byte(rest), d); err != nil {
			return "", fmt.Errorf("the mark of a dormant replica is damaged: %w", err)
		}
		// These would override the parts that are checked here.
		r.damaged = r.damaged || d.RangeId|d.Generation != 0 ||
			len(d.Start)+len(d.End)+len(d.Replicas) > 0
	}
	if r.damaged || start >= end || h.Range == 0 || h.Term == 0 || m.repeatsNode() {
		return "", errors.New("the mark of a dormant replica is damaged")
	}
	return m, nil
}

// repeatsNode reports whether a node has two voters, which would count twice toward a majority.
func (m Mark) repeatsNode() bool {
	var room [MaxVoters]ids.NodeID
	nodes := m.appendNodes(room[:0])
	slices.Sort(nodes)
	return len(slices.Compact(nodes)) < len(nodes)
}

// Start returns the range's first key.
func (m Mark) Start() string {
	r := reader{rest: string(m)}
	return r.text()
}

// End returns the range's end key.
func (m Mark) End() string {
	r := reader{rest: string(m)}
	r.text()
	return r.text()
}

func (m Mark) afterKeys() reader {
	r := reader{rest: string(m)}
	r.text()
	r.text()
	return r
}

// Header returns the mark's header.
func (m Mark) Header() Header {
	r := m.afterKeys()
	return r.header()
}

// Nodes returns the nodes of the voters.
func (m Mark) Nodes() []ids.NodeID { return m.appendNodes(nil) }

// size returns the bytes of all keys and values, without an allocation.
func (m Mark) size() int64 {
	r, stats := m.afterKeys(), metapb.RangeStats{}
	r.header()
	r.voters()
	fields := statsFields(&stats)
	for range numbersAfterVoters - len(fields) {
		r.number()
	}
	for _, field := range fields {
		*field = int64(r.number())
	}
	return stats.KeyBytes + stats.ValueBytes
}

// appendNodes appends the nodes of the voters, in the order of the descriptor.
func (m Mark) appendNodes(nodes []ids.NodeID) []ids.NodeID {
	r := m.afterKeys()
	r.header()
	for range r.number() {
		nodes = append(nodes, ids.NodeID(r.number()))
		r.number()
	}
	return nodes
}

// Decode returns everything in the mark.
func (m Mark) Decode() *Contents {
	r, d := reader{rest: string(m)}, &metapb.RangeDescriptor{}
	d.Start, d.End = []byte(r.text()), []byte(r.text())
	c := &Contents{Header: r.header(), Descriptor: d, Stats: &metapb.RangeStats{}}
	d.RangeId, d.Generation = uint64(c.Range), uint64(c.Generation)
	d.Replicas = make([]*metapb.Replica, r.number())
	for i := range d.Replicas {
		d.Replicas[i] = &metapb.Replica{
			NodeId: r.number(), ReplicaId: r.number(), Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		}
	}
	d.NextReplicaId, d.StickyUntil, d.Settled = r.number(), int64(r.number()), r.number()
	c.Threshold, c.Offline = hlc.Timestamp(r.number()), r.number() != 0
	c.NotBefore = hlc.Timestamp(r.number())
	for _, field := range statsFields(c.Stats) {
		*field = int64(r.number())
	}
	if rest := r.text(); rest != "" {
		_ = proto.UnmarshalOptions{Merge: true}.Unmarshal([]byte(rest), d) // Parse has checked it
	}
	return c
}
