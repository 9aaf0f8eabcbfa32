// Package migrate copies a running etcd cluster, the source, into a keyspace and keeps its
// revisions. It is a client of both. etcd/keyspace/migration.go has the leader's part.
//
// # Steps
//
//  1. Load (load.go). A snapshot's oldest retained revision is imported, and its later revisions
//     are applied one by one, so the keyspace has the source's history.
//  2. Follow (follow.go). A watch on all keys delivers each further revision.
//  3. Maintain, beside step 2: compare both sides (verify.go), and poll for what has no events:
//     leases (leases.go), users and compactions (maintain.go).
//  4. Cut over (cutover.go), once only expiry changes the source.
//
// All state is in the keyspace: its revision and a metapb.MigrationRecord. A session reads that
// state and uses one member of the source. After a failure, the next session starts at another
// member exactly as a new process would.
//
// # The source after the cutover
//
// Type member has every call to the source, whose data it only reads. A cutover makes the source
// refuse new data (fence.go). etcd still accepts deletions, renewals of leases and changes of
// users, and baseline.go detects a client that makes them.
//
// # Rejected alternatives
//
// etcd's HashKV covers history in etcd's storage format, so it cannot be compared with a keyspace.
// One pipelined request per revision would need ordered delivery, which the client protocol does
// not promise; a procedure.Batch needs only one request in flight.
package migrate
