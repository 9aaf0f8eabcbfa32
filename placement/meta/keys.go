package meta

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// KV is the interface to range 1, which holds placement's records under kv.SystemPrefix. Each done
// is called exactly once, on the driver's goroutine, possibly before the call returns. After an
// error, the outcome of a CompareAndSwap is unknown.
type KV interface {
	// Get reads a key; version 0 means that it does not exist.
	Get(key []byte, done func(value []byte, version hlc.Timestamp, err error))
	// Scan reads [start, end), at most limit rows, in ascending order.
	Scan(start, end []byte, limit int, done func(rows []KeyValue, err error))
	// CompareAndSwap writes value if the key's version is still expect (0: absent).
	CompareAndSwap(key, value []byte, expect hlc.Timestamp, done func(swapped bool, err error))
}

// KeyValue is one row. The driver does not retain its slices.
type KeyValue struct {
	Key, Value []byte
	Version    hlc.Timestamp
}

// The records in range 1. IDs and other numbers are 8 bytes, big-endian.
//
//	0x10 "n" node ID    metapb.NodeDescriptor
//	0x10 "s" store ID   the node ID assigned to this store
//	0x10 "d" node ID    metapb.NodeStanding (membership state); active if absent
//	0x10 "p/settings"   metapb.PlacementSettings; not paused if absent
//	0x10 "p/rules"      metapb.RuleSet; the configured default rule if absent
//	0x10 "p/quotas"     metapb.QuotaSet; no quotas if absent
//	0x10 "a/list"       metapb.AccessList; see package access if absent
//	0x10 "p/repaired/"  node ID: the store ID of a node that was decommissioned for self-repair
//	0x10 "b/list"       metapb.BackupRecords; no backups or unfinished restores if absent
//	0x10 "c/nodes"      next node ID; FirstJoinedNode if absent
//	0x10 "c/ranges"     next range ID; FirstFreeRange if absent
//	0x10 "c/version"    cluster version (see internal/version); never decreases
//	0x10 "c/origin"     newest cluster version of the release that created the cluster, if known
const (
	nodeTag       = 'n'
	storeTag      = 's'
	membershipTag = 'd'
	NodesKey      = "\x10c/nodes"
	RangesKey     = "\x10c/ranges"
	VersionKey    = "\x10c/version"
	originKey     = "\x10c/origin" // written up to release 0.7.0, and never read
	SettingsKey   = "\x10p/settings"
	RulesKey      = "\x10p/rules"
	QuotasKey     = "\x10p/quotas"
	AccessKey     = "\x10a/list"
	BackupsKey    = "\x10b/list"
)

// IsBackedUp reports whether backups hold a record of range 1.
func IsBackedUp(key []byte) bool {
	return string(key) == RulesKey || string(key) == QuotasKey || string(key) == AccessKey
}

// ranges.Bootstrap creates the first node, the system range and the first user range without
// involving placement. Allocation starts after their IDs.
const (
	FirstNode       = ids.NodeID(1)
	FirstJoinedNode = 2
	FirstFreeRange  = 3
)

// NodeKey returns the key of a node's descriptor.
func NodeKey(n ids.NodeID) []byte { return numberedKey(nodeTag, uint64(n)) }

// StoreKey returns the key of the node ID assigned to a store.
func StoreKey(store uint64) []byte {
	return numberedKey(storeTag, store)
}

// MembershipKey returns the key of a node's membership state.
func MembershipKey(n ids.NodeID) []byte { return numberedKey(membershipTag, uint64(n)) }

func numberedKey(tag byte, number uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{kv.SystemPrefix, tag}, number)
}

// NodeSpan returns the span of all node descriptors.
func NodeSpan() (start, end []byte) {
	return []byte{kv.SystemPrefix, nodeTag}, []byte{kv.SystemPrefix, nodeTag + 1}
}

// MembershipSpan returns the span of all membership states.
func MembershipSpan() (start, end []byte) {
	return []byte{kv.SystemPrefix, membershipTag}, []byte{kv.SystemPrefix, membershipTag + 1}
}

// IsBootstrapKey reports whether key is one that the driver of a new single-node cluster writes
// automatically. Any other key shows that the cluster has been used: a node has joined, or the
// membership or rules have changed. Whether the access list has changed depends on its value.
func IsBootstrapKey(key []byte) bool {
	switch string(key) {
	case VersionKey, originKey, RangesKey, AccessKey, string(NodeKey(FirstNode)):
		return true
	}
	// A store record is assumed to be the first node's: had another store joined, NodesKey would
	// exist too and show that the cluster has been used.
	return bytes.HasPrefix(key, []byte{kv.SystemPrefix, storeTag})
}

// EncodeNumber encodes a numeric record.
func EncodeNumber(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

// DecodeNumber decodes a numeric record. key is used only in errors.
func DecodeNumber(key, value []byte) (uint64, error) {
	if len(value) != 8 {
		return 0, fmt.Errorf("read %q from range 1: got %d bytes, want 8", key, len(value))
	}
	return binary.BigEndian.Uint64(value), nil
}

// EncodeNode encodes a node descriptor deterministically.
func EncodeNode(d *metapb.NodeDescriptor) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(d)
}

// DecodeNode decodes a node descriptor. key is used only in errors.
func DecodeNode(key, value []byte) (*metapb.NodeDescriptor, error) {
	d := &metapb.NodeDescriptor{}
	if err := proto.Unmarshal(value, d); err != nil {
		return nil, fmt.Errorf("read node %q from range 1: %w", key, err)
	}
	return d, nil
}

// NodeIDOf returns the node ID in a node or membership key.
func NodeIDOf(key []byte) ids.NodeID {
	var id ids.NodeID
	for _, b := range key[min(2, len(key)):] {
		id = id<<8 | ids.NodeID(b)
	}
	return id
}
