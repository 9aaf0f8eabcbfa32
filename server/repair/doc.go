// Package repair lets a node with a corrupt store heal itself. The node sets its files aside and
// joins the cluster as a new node, and placement rebuilds its replicas. The store is not repaired
// in place, because a voter that forgets part of its log breaks Raft.
//
// # Protocol
//
//  1. The node checks its own conditions (attempt.go): the directory is the expected one, the disk
//     has room for both sets of files, and the last repair was over a day ago.
//  2. It asks all members whether it may be replaced (ask.go). The one that runs the placement
//     driver has every node verify the data that it shares with the damaged one (verify.go), and
//     then decides (placement.Driver.Replace). The others only remember why the node is waiting,
//     for the cluster's status (service.go). Until the answer is yes, the node changes nothing, and
//     it keeps serving if its store is open.
//  3. It drains, closes the store, records that it has asked, and repeats the request with a commit
//     flag. The driver decides again, and decommissions the node.
//  4. It records the grant, moves the store's files to the damaged directory, and records that too.
//  5. It starts with an empty store, joins, and records the end of the repair.
//
// # Crashes
//
// Each record is one atomic write of store.RepairFile, and Resume continues from it (record.go).
//
//   - Asked: the store is unchanged, and the node may or may not be decommissioned. It starts as
//     usual. If it then finds the damage again or learns that it is decommissioned, it repeats the
//     request, and the driver repeats its grant.
//   - Granted: some files may have moved. No store is opened until the rest have moved too.
//   - Moved: any store in the directory is the new one. The node may only join the recorded
//     cluster, so it ignores the flag that bootstraps one.
//
// # Finding damage
//
// Consistency checks skip ranges that nobody writes, and nothing else reads cold data. So a scrub
// reads every file about once a month (scrub.go).
//
// Until a repair has finished, the node ignores --init. The file MEMBERS holds its identity and
// peers.
//
// # Rejected alternatives
//
//   - Trusting that a live node is intact: when two disks are damaged at once, the second damage is
//     typically found by the snapshots of the first repair, when it is too late to wait.
//   - Waiting for placement to move the replicas off first: with as many nodes as replicas, there
//     is nowhere to move them.
//   - Repairing after peers report a disk rollback: the directory may be an old copy, and the real
//     one may still exist.
package repair
