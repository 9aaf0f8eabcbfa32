// Package agent keeps the continuous backup of a cluster. It is a client of the cluster, and must
// be an administrator.
//
// # What is stored
//
// A backup holds these rows, under their internal keys and with their original timestamps:
//
//	0x10 "a/list"    the access list, with users, permissions and token hashes (meta.AccessKey)
//	0x10 "p/rules"   the placement rules (meta.RulesKey)
//	0x18 ...         sessions, and the rows that attach keys to them
//	0x19 ...         every row of every etcd keyspace: its head, keys, names, leases, attachments
//	0x20 ...         user keys
//
// A base backup holds the newest version of each live row, and the log every version and deletion.
// Nothing else in the system range is stored (see Stored): nodes, ID counters, the cluster version,
// placement settings and backup records describe one cluster, and must not reach another. Range
// boundaries, transaction locks, write IDs, the remaining time of sessions and leases, and
// certificates are not rows, and are not stored either.
//
// # State machines
//
// LogWriter and BasePlan make the decisions on which a backup's contents depend, and carry the
// safety arguments. They have no I/O, clock or goroutine, so the simulator runs them too.
package agent
