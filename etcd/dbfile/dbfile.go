// Package dbfile reads and writes the database files of etcd, which are its snapshots too: what
// "etcdctl snapshot save" writes, and "snapshot restore" reads.
//
// Such a file is a bbolt database. The bucket "key" has each change under its revision, the bucket
// "lease" the leases, and "meta" up to where it is compacted. A snapshot has a SHA-256 of
// everything behind its end.
package dbfile

import (
	"encoding/binary"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// Contents are the keys and leases of an etcd at its newest revision.
type Contents struct {
	Revision int64
	Keys     []*mvccpb.KeyValue // in the order of their revisions
	Leases   map[int64]int64    // seconds that each one lives

	// The file's authentication data is only counted.
	AuthEnabled  bool
	Users, Roles int
}

const (
	bucketKey   = "key"
	bucketMeta  = "meta"
	bucketLease = "lease"
	bucketAuth  = "auth"
	bucketUsers = "authUsers"
	bucketRoles = "authRoles"
	authEnabled = "authEnabled"
	compactedAt = "finishedCompactRev"
	compactsAt  = "scheduledCompactRev"
	revisionLen = 17 // main, '_', sub
	tombstone   = 't'
	fileMode    = 0o600
)

func revisionKey(main int64, sub uint64) []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, revisionLen), uint64(main))
	return binary.BigEndian.AppendUint64(append(b, '_'), sub)
}

// A lease is a message with its number in field 1 and its time to live in field 2.

func encodeLease(id, ttl int64) []byte {
	b := protowire.AppendVarint(protowire.AppendTag(nil, 1, protowire.VarintType), uint64(id))
	return protowire.AppendVarint(protowire.AppendTag(b, 2, protowire.VarintType), uint64(ttl))
}

func decodeLease(b []byte) (id, ttl int64, ok bool) {
	for len(b) > 0 {
		field, kind, n := protowire.ConsumeTag(b)
		if n < 0 {
			return 0, 0, false
		}
		b = b[n:]
		if kind != protowire.VarintType {
			n = protowire.ConsumeFieldValue(field, kind, b)
			if n < 0 {
				return 0, 0, false
			}
			b = b[n:]
			continue
		}
		x, n := protowire.ConsumeVarint(b)
		if n < 0 {
			return 0, 0, false
		}
		b = b[n:]
		switch field {
		case 1:
			id = int64(x)
		case 2:
			ttl = int64(x)
		}
	}
	return id, ttl, true
}
