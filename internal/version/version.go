// Package version numbers the formats that a cluster stores.
//
// Programs of different releases run side by side while a cluster is upgraded. A
// format that the older ones cannot read must not be written before the last of
// them is gone, and none of them may come back afterwards. The cluster's version
// ensures both. It is stored in range 1 and in every node's identity record, and it
// never falls.
//
//   - A node registers with the highest version that its program knows, Newest.
//   - A node that is asked for what needs a higher version refuses for the moment, and
//     tells the driver of placement (ranges.Config.NeedVersion).
//   - The driver raises the number in range 1 to what is needed, when all nodes that are
//     registered, and not decommissioned, know it (placement.Driver.raise).
//   - Answers to joins and reports bring it to the nodes. So does the Hello of a peer
//     that has heard of it earlier, on open streams too: nothing that a peer wrote in
//     a new format arrives before the number does.
//   - A node makes it durable before it uses it (store.Identity.Raise).
//   - From then on an older program refuses the directory, is refused by peers, and
//     is refused when it joins.
//
// # How to add a format
//
// Add a constant here, above the last one, describe the format in its comment, and set
// Newest to it. Code that writes the format calls store.Identity.Allows(version.ThatFormat),
// which costs one atomic read. While the answer is false it writes the old format, or refuses
// and calls NeedVersion. Code that reads accepts both. Several formats of one release share a
// number.
//
// A format that is only sent between two nodes, and never stored, needs a feature instead of
// a version: see rpc.Features.
package version

// Cluster is the version of a cluster's stored formats.
type Cluster uint64

const (
	// First is the version of the first release. Every new cluster begins with it, until its
	// driver knows the versions of all nodes.
	First Cluster = 1
	// Transactions brings the locks and records of transactions over several ranges, in two key
	// spaces of their own (store/mvcc/txn.go).
	Transactions Cluster = 2
	// Sessions brings the space of sessions (package kv, session.go), whose ranges must be led by
	// nodes that end sessions.
	Sessions Cluster = 3
	// Access brings the rights of users, which all nodes must know before there are any.
	Access Cluster = 4
	// Keyspaces brings ranges that only programs write (package kv, keyspace.go). Who does not know
	// them would split them, merge them, and collect their history.
	Keyspaces Cluster = 5
	// Aborts gives the record of an abort one more meaning: it stops an atomic batch that comes
	// late. Who does not know that would apply a transaction that its client has run again.
	Aborts Cluster = 6
	// Newest is the highest version that this program knows. It must not rise without
	// a format that needs it: older programs would be refused without a reason.
	Newest = Aborts
)
