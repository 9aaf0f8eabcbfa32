// Package access implements authorization: which users may read, write and administer which keys.
//
// Users are identified by the name in their certificate, or by a token. The access list
// (metapb.AccessList) grants permissions on key prefixes, directly or through roles. The placement
// driver stores it in the system range, and distributes it in its replies to node reports within a
// second or two. Nodes persist the list, so that they have it at startup.
//
//   - Users have only the permissions in the list, which always has a cluster administrator. A
//     cluster with certificates starts with the list First.
//   - Below version.ClosedAccess, a cluster may have no list. It is then open: every user with a
//     certificate has full access, and the one who makes the first change becomes a cluster
//     administrator. The upgrade is not finalized before that, so it gives no name a permission.
//   - A node that does not know yet whether a list exists serves no users (Guard).
//   - Nodes have full access. So does everyone in a cluster without certificates.
//   - Write permission alone reveals nothing about existing data, so comparisons, deletions and
//     additions also need read permission.
//   - Permissions on an etcd keyspace cover all of its keys. A keyspace may also have users of
//     its own, with permissions on key ranges (KeyspaceUser). They are not in the access list.
//   - Admin permission includes read and write, and allows managing the ranges and permissions of
//     its keys. Cluster-wide commands need admin permission on all keys.
//   - Metrics permission shows every series of the metrics, and allows nothing else.
//
// The checks are in package kvservice for keys, in package server for admin RPCs, and in package
// etcd for etcd clients.
package access
