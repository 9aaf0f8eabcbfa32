// Package version defines the release number, and the cluster version that gates stored formats.
//
// During a rolling upgrade, different releases run side by side. A format that older binaries
// cannot read must not be written until the last of them is gone, and none of them may rejoin
// afterwards. The cluster version ensures both. It is stored in the system range and in every
// node's identity record, and it never decreases.
//
//   - A node registers with the highest version that it supports, Newest.
//   - A node temporarily rejects a request that needs a higher version and would otherwise succeed,
//     and notifies the placement driver (ranges.Config.NeedVersion).
//   - The driver raises the version if all registered nodes that are not decommissioned support it.
//     Otherwise it forgets the request, so a refused request never ends a rollback.
//   - Work that an older release could do without the format only suggests the version
//     (ranges.Config.WantVersion). The driver follows that unless it would end a rollback, in which
//     case the work waits for flotilla upgrade finalize.
//   - Nodes learn the version from the replies to joins and reports, and from the Hello of a peer,
//     which is also resent on open streams. Data in a new format therefore never arrives before the
//     version does.
//   - A node persists the version before using it (store.Identity.Raise).
//   - From then on, an older binary refuses to open the data directory, and is rejected by peers
//     and when it joins.
//
// # How to add a format
//
// Add a constant with the next number, describe the format in its comment, and set Newest to it.
// Code that writes the format calls store.Identity.Allows(version.ThatFormat), which costs one
// atomic read. While that returns false, it writes the old format, or rejects the request and calls
// NeedVersion. Code that reads must accept both formats. Formats of the same release share a
// number, which Cluster.OldestRelease maps to that release.
//
// A format that is only sent between nodes, and never stored, needs a feature instead of a version;
// see rpc.Features.
package version

// Release is the version that the binaries report, and that scripts/dist puts into package names.
// Commit 2cdab79 corresponds to v0.1.0, f4a15d1 to v0.2.0, 1f99e95e to v0.3.0, a8b6820c to v0.4.0,
// 83a8e9ee to v0.5.0, and 7d7a58b5 to v0.6.0.
const Release = "v0.7.0"

// EncryptionRelease is the oldest release that opens an encrypted store, at any cluster version.
const EncryptionRelease = "v0.7.0"

// Cluster is the version of a cluster's stored formats.
type Cluster uint64

const (
	// First is the cluster version of the first release. Every new cluster starts at this version
	// and stays there until the placement driver knows which versions all nodes support.
	First Cluster = 1
	// Transactions adds locks and commit records for cross-range transactions, under two new key
	// prefixes (package store/mvcc).
	Transactions Cluster = 2
	// Sessions adds session keys (package kv, session.go), whose ranges must be led by nodes that
	// expire sessions.
	Sessions Cluster = 3
	// Access adds the access list, which all nodes must be able to enforce before it is created.
	Access Cluster = 4
	// Keyspaces adds ranges that only procedures write (package kv, keyspace.go). An older node
	// would split and merge them, and garbage collect their history.
	Keyspaces Cluster = 5
	// Aborts makes an abort record also block an atomic batch that arrives late. An older node
	// would apply a transaction that its client has already retried.
	Aborts Cluster = 6
	// Backups adds the records of backups and unfinished restores. An older driver would ignore
	// them, and an older node would garbage collect history that a backup still needs. It also
	// adds keyspaces whose first revision is in their descriptor, which an older node would ignore.
	Backups Cluster = 7
	// Expiry adds values with an expiry, and log entries that count them (package logentry). An
	// older node would return expired values, and halt on those entries.
	Expiry Cluster = 8
	// KeyspaceControls adds a keyspace's users and roles, its limits and its migration state. An
	// older node would not enforce them, and would drop them when it rewrites the head row.
	KeyspaceControls Cluster = 9
	// ParallelCommits adds locks that are staged or carry a TTL (package store/mvcc). An older node
	// could not read them, and would abort a staged transaction that has been acknowledged.
	ParallelCommits Cluster = 10
	// RequestRecords adds the records of commits with a request ID (package kv, request_record.go).
	// An older node would take them for sessions.
	RequestRecords = ParallelCommits
	// SingleUseIDs adds requests whose record is a version of one of their keys
	// (ranges/single_use.go). No stored format changes, but an older node could not decide them.
	SingleUseIDs Cluster = 11
	// Modes adds the cluster's mode to log entries and the applied state (ranges/mode.go).
	Modes = SingleUseIDs
	// Quotas adds the quotas of key prefixes, which an older node would not enforce.
	Quotas Cluster = 12
	// Dormancy adds the marks of dormant replicas (package dormant). An older node would keep a
	// mark while its replica moves on, and an older driver would take the range for leaderless.
	Dormancy Cluster = 13
	// Newest is the highest version that this binary supports. Raise it only for a new format,
	// because doing so locks out older binaries.
	Newest = Dormancy
)

// OldestRelease returns the oldest release that opens a data directory at version c, or "" if c is
// unknown. It is never v0.1.0, because every later release converts the directory's storage format.
func (c Cluster) OldestRelease() string {
	switch {
	case c < First:
	case c <= Aborts:
		return "v0.2.0"
	case c <= KeyspaceControls:
		return "v0.3.0"
	case c <= ParallelCommits:
		return "v0.4.0"
	case c <= SingleUseIDs:
		return "v0.5.0"
	case c <= Quotas:
		return "v0.6.0"
	case c <= Dormancy:
		return "v0.7.0"
	}
	return ""
}
