// Package membudget bounds the memory that a node spends on the requests and responses of its
// clients. All ports share one Budget, and each call holds a Claim on it.
//
// Memory is reserved before it is allocated:
//
//   - A request is reserved when its length is known, and received only then (receive.go).
//   - A node that fetches data for a caller tells the leader how much it has reserved. If the
//     response is larger, the leader returns only its size (fetch.go).
//   - A response stays reserved until the transport has written it (send.go).
//
// # Admission
//
// Any port may use the whole budget, and one connection all but an eighth (admit.go). A message
// counts once, which is accurate while it waits for the network. Decoding and replication copy a
// request many times, so those that run are limited to a quarter of the budget on their own.
//
// Claims wait in one queue per Stage and size class. A queue whose claims hold little, not counting
// those that wait in it, may always grant one more, even if the budget is full. So a huge
// response does not block ordinary calls, and many ordinary calls do not starve a huge one. Small
// messages never wait. Neither does a user who holds little: a further eighth is a reserve for
// those, so that one user with many connections does not make all others queue.
//
// # Progress
//
// A call that holds memory may need more, on any node, but only from its own queue, a higher class
// or a later stage. By the rule above the last queue makes progress, and by induction so does each
// one before it. The largest waiting claim goes first, so only one claim of a queue at a time grows
// beyond the limit. Each queue exceeds the limit by at most a sixteenth plus two claims.
//
// A client that stops sending or reading loses its connection if others need the memory, and so
// does one that trickles, if another call would otherwise fail (evict.go).
//
// # Overload
//
// Waiters are served in order while they have enough time left. Under overload, strict order would
// admit each call just before its deadline, and none would finish. A waiter that has become late
// therefore yields to newer ones, and gets only memory that they do not need (queue.go).
//
// # Rejected alternatives
//
//   - Reserving the largest possible response. A node of 512 MiB would run four gets at a time.
//   - Admission by the size of the heap. It lags behind a burst, and includes caches and garbage.
//   - Waiting on native streams. Keep-alives would wait behind a large request, and gRPC would
//     meanwhile fill the stream's window. Only a received request waits, and briefly (native.go).
//   - Serving the newest waiter first whenever there is a queue. With a fixed number of callers,
//     some would starve although all could be served in time.
package membudget
