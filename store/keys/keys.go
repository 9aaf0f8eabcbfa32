// Package keys defines the layout of all keys in the storage engine.
//
// An engine key is a raw key, the sentinel byte 0x00 and, for versioned data, a version followed by
// its length. The table shows raw keys, in hex. Integers are big endian, so they sort numerically.
//
//	raw key                        value                              written by
//	-----------------------------  ---------------------------------  -------------------
//	node-local
//	01 'g'                         number of ingested snapshots       snapshot install
//	01 'h' node(8)                 a peer's incarnation and position  Identity
//	01 'i'                         identity record                    Identity
//	01 'l'                         incarnation starts and nonces      Identity
//	01 'n' name                    small named records                State.PutLocal
//	01 'p' node(8)                 a peer's incarnation and nonce     Identity.RecordPeer
//	01 'q'                         store position                     synced commits
//	01 's' slot(1)                 journal slot's sequence number     every commit
//
//	range-local by range ID
//	02 range(8) 01                 tombstone: next replica ID         Log.PutTombstone
//	02 range(8) 02                 end of a removed range's log       Log.PutLogEnd
//	  replicated (equal on all replicas at the same applied index)
//	02 range(8) 10                 own replica ID, descriptor         State.PutDescriptor
//	02 range(8) 11                 applied state                      State.PutApplied
//	  unreplicated
//	02 range(8) 12                 first index of each past term      GroupLog
//	02 range(8) 13                 evidence of divergence             State.PutDivergence
//	02 range(8) 14                 ingest number                      snapshot install
//	02 range(8) 15                 last session checkpoint            State.PutCheckpoint
//	02 range(8) 16                 mark of a dormant replica          State.PutMark
//	02 range(8) 20                 hard state                         GroupLog
//	02 range(8) 21                 truncated state: index, term       GroupLog
//
//	range-local by key (moves with the key when a range splits)
//	03 key client sequence kind    transaction commit records         mvcc
//	04 key                         transaction locks                  mvcc
//
//	versioned data (prefixes from package kv)
//	10 …                           cluster metadata (system range)    mvcc
//	18 …                           sessions and their keys            mvcc
//	19 name …                      etcd keyspaces                     mvcc
//	20 …                           user keys                          mvcc
//	21                             end of the key space; never stored
//
// Raft log entries are in the journal, not in the engine. The first release stored them under 02
// range(8) 22 index(8), and also used 01 'm' and 01 'w'. Those keys stay reserved, and only the
// migration may read them.
//
// A replica's own span is 02 range 10 … 02 range ff. The tombstone sorts below that span, so
// clearing a replica (by destroying it or installing a snapshot) cannot clear its tombstone.
package keys

import (
	"encoding/binary"
	"fmt"

	"github.com/cockroachdb/pebble/v2/cockroachkvs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Key prefixes, and the sub-bytes of node-local and range-ID keys. See the package comment.
const (
	PrefixNode      = 0x01
	PrefixRange     = 0x02
	PrefixTxnRecord = mvcc.RecordSpace
	PrefixLock      = mvcc.LockSpace
	PrefixData      = kv.SystemPrefix

	NodeIngests           = 'g'
	nodePeerPosition      = 'h'
	NodeIdentity          = 'i'
	NodeIncarnationStarts = 'l'
	NodeName              = 'n'
	nodePeer              = 'p'
	NodePosition          = 'q'
	NodeSlot              = 's'

	RangeTombstone  = 0x01
	RangeLogEnd     = 0x02
	rangeOwnStart   = 0x10 // first key that belongs to a single replica
	RangeDescriptor = 0x10
	RangeApplied    = 0x11
	RangeTerms      = 0x12
	RangeDivergence = 0x13
	RangeIngested   = 0x14
	RangeCheckpoint = 0x15
	RangeMark       = 0x16
	RangeHardState  = 0x20
	RangeTruncated  = 0x21
	RangeLegacyLog  = 0x22
	RangeOwnEnd     = 0xff

	sentinel     = 0x00
	rangeKeyLen  = 1 + 8 + 1 + 1   // prefix, range, sub-byte, sentinel
	minRawPrefix = PrefixTxnRecord // lowest first byte that a replicated write may have
)

// Engine returns a new slice with the raw key and the sentinel.
func Engine(raw ...byte) []byte {
	return append(append(make([]byte, 0, len(raw)+1), raw...), sentinel)
}

// InSpace returns the engine key for key in the given space. The data space adds no prefix.
func InSpace(space byte, key []byte) []byte {
	k := make([]byte, 0, len(key)+2)
	if space != PrefixData {
		k = append(k, space)
	}
	return append(append(k, key...), sentinel)
}

// Node returns the key of a node-local record of the given kind.
func Node(kind byte, raw ...byte) []byte {
	return Engine(append([]byte{PrefixNode, kind}, raw...)...)
}

// Peer returns the key of a peer's incarnation and nonce.
func Peer(n ids.NodeID) []byte {
	return Node(nodePeer, binary.BigEndian.AppendUint64(nil, uint64(n))...)
}

// PeerPosition returns the key of a peer's last reported store position.
func PeerPosition(n ids.NodeID) []byte {
	return Node(nodePeerPosition, binary.BigEndian.AppendUint64(nil, uint64(n))...)
}

// Range returns the key of one of a range's range-ID records.
func Range(r ids.RangeID, sub byte) []byte {
	k := make([]byte, rangeKeyLen)
	k[0] = PrefixRange
	binary.BigEndian.PutUint64(k[1:9], uint64(r))
	k[9], k[10] = sub, sentinel
	return k
}

// DecodeRange returns the range ID and sub-byte of a range-ID key.
func DecodeRange(k []byte) (r ids.RangeID, sub byte, ok bool) {
	if len(k) < rangeKeyLen || k[0] != PrefixRange {
		return 0, 0, false
	}
	return ids.RangeID(binary.BigEndian.Uint64(k[1:9])), k[9], true
}

// Span is a half-open interval of engine keys.
type Span struct{ Lo, Hi []byte }

// AllRanges returns the span of all range-ID records.
func AllRanges() Span { return Span{Engine(PrefixRange), Engine(PrefixRange + 1)} }

// OwnSpan returns the span of a replica's range-ID records, excluding its tombstone.
func OwnSpan(r ids.RangeID) Span {
	return Span{Range(r, rangeOwnStart), Range(r, RangeOwnEnd)}
}

// Spaces returns the spaces in which a range owns an interval of keys, in engine order.
func Spaces() [3]byte { return [3]byte{PrefixTxnRecord, PrefixLock, PrefixData} }

// SpanIn returns the interval [start, end) in one of the key spaces.
func SpanIn(space byte, start, end []byte) Span {
	return Span{InSpace(space, start), InSpace(space, end)}
}

// CheckReplicated validates a key from a replicated write or a snapshot. Such keys come from other
// machines, and a malformed one would make the comparer panic on every replica.
func CheckReplicated(k []byte) error {
	if len(k) == 0 || k[0] < minRawPrefix {
		return fmt.Errorf("key outside the replicated spaces")
	}
	return Check(k)
}

// Check returns an error unless k is a well-formed engine key.
func Check(k []byte) error {
	_, version, ok := cockroachkvs.DecodeEngineKey(k)
	if !ok {
		return fmt.Errorf("malformed engine key")
	}
	switch len(version) {
	case 0, 8, 12, 13, 17:
		return nil
	}
	return fmt.Errorf("key has an invalid version length of %d bytes", len(version))
}
