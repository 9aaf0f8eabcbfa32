package placement

import (
	"bytes"
	"encoding/binary"
	"slices"
	"unsafe"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A decoded descriptor has its own keys and replicas, although most of them equal those of other
// ranges. The directory therefore stores a copy that shares them. Descriptors are immutable, so
// sharing is safe, and the reported descriptor is never modified: a replica may still use it.

// maxInterned limits the interned replicas. At the limit the table is emptied, which only reduces
// sharing.
const maxInterned = 1 << 16

// replicaKey is the value of a metapb.Replica.
type replicaKey struct {
	node, replica uint64
	role          metapb.ReplicaRole
}

// intern returns a descriptor that equals d. It shares its replicas with other descriptors, and its
// keys and its replica list with those of the similar ranges, which may be nil.
func (dir *directory) intern(
	d *metapb.RangeDescriptor, similar ...*rangeState,
) *metapb.RangeDescriptor {
	var room [maxVoters]*metapb.Replica
	replicas := room[:0]
	for _, p := range d.GetReplicas() {
		replicas = append(replicas, dir.internReplica(p))
	}
	shared := &metapb.RangeDescriptor{
		RangeId: d.RangeId, Start: d.Start, End: d.End, Generation: d.Generation,
		NextReplicaId: d.NextReplicaId, Merge: d.Merge, StickyUntil: d.StickyUntil,
		Settled: d.Settled, ForkedAt: d.ForkedAt, Former: d.Former,
	}
	if unknown := d.ProtoReflect().GetUnknown(); len(unknown) > 0 { // from a later release
		shared.ProtoReflect().SetUnknown(unknown)
	}
	for _, r := range similar {
		if r == nil {
			continue
		}
		for _, key := range [...][]byte{r.desc.Start, r.desc.End} {
			if bytes.Equal(key, d.Start) {
				shared.Start = key
			} else if bytes.Equal(key, d.End) {
				shared.End = key
			}
		}
		if slices.Equal(r.desc.Replicas, replicas) {
			shared.Replicas = r.desc.Replicas
		}
	}
	if shared.Replicas == nil {
		shared.Replicas = slices.Clip(append(shared.Replicas, replicas...))
	}
	return shared
}

func (dir *directory) internReplica(p *metapb.Replica) *metapb.Replica {
	if len(p.ProtoReflect().GetUnknown()) > 0 {
		return p
	}
	key := replicaKey{p.GetNodeId(), p.GetReplicaId(), p.GetRole()}
	if known := dir.replicas[key]; known != nil {
		return known
	}
	if len(dir.replicas) == maxInterned {
		clear(dir.replicas)
	}
	dir.replicas[key] = p
	return p
}

// startKey returns r's key in directory.byStart. The string shares the descriptor's bytes, which
// never change.
func (r *rangeState) startKey() string {
	return unsafe.String(unsafe.SliceData(r.desc.GetStart()), len(r.desc.GetStart()))
}

// packedStats is a metapb.RangeStats as a sequence of varints, in a fifth of the memory. It is
// empty if the leader has reported none. Fields of a later release are dropped.
type packedStats string

func statsFields(s *metapb.RangeStats) [9]*int64 {
	return [...]*int64{&s.Keys, &s.Versions, &s.Tombstones, &s.KeyBytes, &s.ValueBytes,
		&s.LiveBytes, &s.Intents, &s.GarbageBytes, &s.Expiring}
}

func packStats(s *metapb.RangeStats) packedStats {
	if s == nil {
		return ""
	}
	var room [64]byte
	packed := room[:0]
	for _, field := range statsFields(s) {
		packed = binary.AppendVarint(packed, *field)
	}
	return packedStats(packed)
}

// unpack returns the statistics, or nil if there are none.
func (p packedStats) unpack() *metapb.RangeStats {
	if p == "" {
		return nil
	}
	s, rest := &metapb.RangeStats{}, []byte(p)
	for _, field := range statsFields(s) {
		value, size := binary.Varint(rest)
		*field, rest = value, rest[size:]
	}
	return s
}
