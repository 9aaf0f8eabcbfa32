// Package dbfile reads and writes etcd's database files, the format that "etcdctl snapshot save"
// writes and "snapshot restore" reads.
//
// The file is a bbolt database. The bucket "key" stores each change under its revision, "lease"
// stores the leases, and "meta" stores the compaction revision. Three more buckets store users and
// roles (auth.go). A snapshot has the SHA-256 of the database appended.
package dbfile

import (
	"encoding/binary"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/flotilla-kv/flotilla/etcd/rbac"
)

// Contents holds the keys, leases, users and roles of an etcd database at its latest revision.
type Contents struct {
	Revision  int64
	Compacted int64              // later history is complete; 0 if it was never compacted
	Keys      []*mvccpb.KeyValue // in revision order
	Leases    map[int64]int64    // TTL in seconds, by lease ID
	Auth      rbac.State
	FromEtcd  bool // etcd has written the file, and not this package
}

const (
	bucketKey     = "key"
	bucketMeta    = "meta"
	bucketLease   = "lease"
	bucketMembers = "members"
	bucketAuth    = "auth"
	bucketUsers   = "authUsers"
	bucketRoles   = "authRoles"
	authEnabled   = "authEnabled"
	authRevision  = "authRevision"
	compactedAt   = "finishedCompactRev"
	compactsAt    = "scheduledCompactRev"
	revisionLen   = 17 // main revision, '_', sub revision
	tombstone     = 't'
	fileMode      = 0o600
)

func revisionKey(main int64, sub uint64) []byte {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, revisionLen), uint64(main))
	return binary.BigEndian.AppendUint64(append(b, '_'), sub)
}

// A lease is a protobuf message with the ID in field 1 and the TTL in field 2.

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
