// Package admission decides who is charged for a request (Caller), and holds the limits that a port
// applies before the request runs (Port). The native protocol and the public API share one Port,
// and each etcd port has its own. All share the scheduler and the memory budget, whose size comes
// from server.PlanMemory.
//
// # The limits that a request can meet, in order
//
//  1. Connections to the port (server/internal/connlimit), streams on the connection, and the
//     port's streams of native clients and of etcd clients.
//  2. Authentication, which yields the Caller: once for a native stream, and for each call of the
//     public API. The etcd API does this after step 4, and bounds concurrent logins.
//  3. Calls in progress, by Caller.Owner (Port.BeginCall), with smaller counts for the public API's
//     batches and for the pipelines of etcd streams. The etcd API checks this after step 5. A
//     native stream instead bounds its own requests, and then stops reading. Admin calls have a
//     count of their own.
//  4. The size of the message, memory to receive it, and for a large one a turn to run
//     (server/membudget).
//  5. --user-rate, by Caller.RateKey (Port.Reserve). The etcd API delays a call, and the others
//     reject it.
//  6. The fair share, by Caller.Tenant (Port.AwaitShare). A native stream keeps a backlog instead
//     of waiting. A leader schedules forwarded scans and etcd requests again.
//  7. For a watch, its idle memory and the number of watches (server/membudget). For an etcd
//     snapshot, one at a time on each port.
//  8. At the leader: the cluster's mode, quotas, free disk space, the engine's backpressure, the
//     range's admission queue and locks, the Raft worker's inbox, and a scan's time in its queue
//     (ranges, multiraft).
//  9. Memory for the response, until the client has read it (server/membudget).
//
// An expired lease would add to an overload, so keep-alives pass Port.BeginCall and the rate limit.
// They skip step 6, except that those of the etcd API wait in a share of their own. The counts of
// steps 3, 4 and 7 have a reserve for users who hold little (server/userlimit).
// docs/reference/limits.md has the values and the errors.
package admission
