// Package keyspace implements etcd's data model on a keyspace range: gapless revisions, keys with
// their revisions and versions, transactions, leases, compaction, quotas and snapshot import. It is
// the interpreter for procedures and queries (package ranges/procedure), and has no knowledge of
// networks or nodes.
//
// # Rows
//
// These rows follow the head row of the keyspace:
//
//	'A'                whether authentication is enabled, and the key that signs tokens
//	'R' name           a role and its permissions
//	'U' name           a user's password hash and roles
//	'Z'                the record of a live migration (migration.go)
//	'a' lease(8) key   attaches a key to a lease; no value
//	'k' key            a key's revisions, version, lease and value
//	'l' lease(8)       a lease's TTL in seconds; 0 while it is being revoked (lease.go)
//	'n' key            a key's name, so that keys can be counted without reading values
//
// # Revisions
//
// The head row stores the current revision. Every procedure that writes also writes the head, and
// increments the revision if keys changed. The MVCC versions of the head therefore map revisions to
// timestamps, and history needs no other index. A read at an old revision looks up its timestamp
// and reads the keys at that timestamp. A watch from an old revision reads the versions written
// since.
//
// An import, a restore or a recovery changes the contents without events. It makes the revision
// jump, and marks the new one as compacted (revision.go). Revisions from the compaction revision on
// are therefore always gapless, and no request can name a revision in a gap.
package keyspace
