// Package admission decides who is charged for a request (Caller), and holds the limits that a port
// applies before the request runs (Port). The native protocol and the public API share one Port,
// and each etcd port has its own. All share the scheduler and the memory budget, whose size comes
// from server.PlanMemory.
//
// # The limits that a request can meet, in order
//
//  1. Connections to the port, and streams on the connection (server/internal/connlimit, and each
//     port's gRPC options).
//  2. The size of the message, and memory to receive it (internal/membudget). A native stream also
//     bounds its requests in flight, and then stops reading (server/kvservice).
//  3. Authentication and permissions. Only now is the Caller known.
//  4. Calls in progress, by Caller.Owner (Port.BeginCall). A batch of the public API and a pipeline
//     of an etcd stream have smaller counts of their own. The etcd API checks this after step 5.
//  5. --user-rate, by Caller.RateKey (Port.Reserve). The etcd API delays a call, and the others
//     reject it.
//  6. The fair share, by Caller.Tenant (Port.AwaitShare). A native stream keeps a backlog instead
//     of waiting. A leader schedules forwarded scans and etcd requests again.
//  7. For a watch, its idle memory and the number of watches (internal/membudget). For a large
//     request, a turn to run.
//  8. At the leader: the cluster's mode, quotas, free disk space, the engine's backpressure, the
//     range's admission queue and locks, and the Raft worker's inbox (ranges, multiraft).
//  9. Memory for the response, until the client has read it (internal/membudget).
//
// Keep-alives are exempt from steps 4 to 6, because an expired lease would add to an overload.
// The counts of steps 2, 4 and 7 have a reserve for users who hold little (internal/userlimit).
// docs/reference/limits.md has the values and the errors.
package admission
