// Package agent keeps the continuous backup of a cluster. It is a client of the cluster, and must
// be an administrator.
//
// # What is stored
//
// A backup holds these rows, under their internal keys and with their original timestamps:
//
//	0x10 "a/list"    the access list, with users, permissions and token hashes (meta.AccessKey)
//	0x10 "p/rules"   the placement rules (meta.RulesKey)
//	0x10 "p/quotas"  the quotas (meta.QuotasKey)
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
// # Structure
//
// LogWriter and BasePlan make the decisions on which a backup's contents depend, and carry the
// safety arguments. They have no I/O, clock or goroutine, so the simulator runs them too.
//
//	standby.go    waits until the record's owner is gone or stuck
//	acquire.go    decides where the backup continues, and claims the record
//	fork.go       keeps a second history of the cluster out of the backup
//	settings.go   inherits the retention and the schedule
//	tenure.go     renews the record while this agent owns it; flushes and releases at the end
//	log.go        extends the log from the watch, or by export when it has fallen behind
//	pause.go      keeps the log from ending inside a full restore or a recovery
//	load*.go      notes the partial restores and bulk imports
//	drill.go      keeps a standby's copy and its drills out of the backup
//	mode.go       flushes when writes have stopped; takes the cluster offline after a promotion
//	notes.go      notes where a demoted cluster's writes end, and its revoked certificates
//	maintain.go   schedules base backups, verifies each, prunes, and looks for missing objects
//	scrub.go      looks for damaged objects between verifications
//	reclaim.go    frees space in a full target
//	base.go       exports and uploads the parts of a base backup, with drafts for a successor
//
// Whatever is named is stored before its name is: parts, then the log up to their timestamps, then
// their manifest, and last the record. An agent may therefore be killed at any point. Its successor
// needs only the record and a listing.
//
// # Timelines
//
// A timeline must hold one history without a hole. The agent starts a new one, which reuses
// nothing, whenever it cannot be sure of that:
//
//   - The cluster has no record of the backup, or has collected history after the checkpoint. A
//     recovery that lost writes causes the latter on purpose.
//   - The cluster was rolled back, and an administrator accepts that. Agents upload no log file
//     that ends more than maxLead after the last write of the record, so such a file proves that
//     the record is an old one. The time of that write is a better reference than the recorded
//     checkpoint, which a catch-up can pass by a day. A rollback by less than maxLead is noticed
//     only by an agent that outlives it, or by the verification of the next base backup.
//   - The target has lost objects, or a base backup fails its verification.
//
// # Costs
//
// An idle cluster costs a poll of each node every two seconds (client/core/watch_backup.go), each
// followed by a read of the records, a read of the mode every second, a write of the record and a
// listing of the promotions every five, and an empty log file every minute.
// That file lets the recorded checkpoint be exactly what the target holds, and still stay
// far below the lag at which the health check fails.
//
// Parts are cut by size and not at range boundaries, so that thousands of small keyspaces share one
// object. Memory is bounded by LogConfig.MaxBytes, plus one part while a base backup is written, or
// the buffers of package history while it is verified. Pruning lists the whole log, which takes
// 5 to 10 MiB per day of continuous writes, so keeping much more than 30 days passes 512 MiB.
//
// # Scheduled runs
//
// A single run (Config.Every) does the same work as a continuous one, and ends when the present is
// restorable. It leaves the record behind, so the health check fails if the next run is missed. If
// that run is due within MaxHeldInterval, the cluster keeps its history, and every moment between
// two runs becomes restorable. Otherwise it does not: a day of garbage would often cost more than
// it saves, and would pass the limits of the protection anyway.
//
// # Spares
//
// A spare takes over 15 seconds after the first agent fails or cannot upload, or after two minutes
// without progress. Each takeover from a stuck agent doubles that wait for a day.
package agent
