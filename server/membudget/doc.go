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
// does one that trickles, if another call would otherwise fail (evict.go). So do the clients
// with the most watches, if the node is about to run out of memory (watches_shed.go).
//
// # Overload
//
// Waiters are served in order while they have enough time left. Under overload, strict order would
// admit each call just before its deadline, and none would finish. A waiter that has become late
// therefore yields to newer ones, and gets only memory that they do not need (queue.go).
//
// # Thresholds
//
//   - The size classes end at 256 KiB, 2 MiB and 16 MiB. A huge response blocks smaller ones only
//     if two more wait behind it.
//   - Writes that hang on a lost range, or wait for their fair share, count toward the quarter for
//     running requests. A native stream waits for that quarter for as long as the upload took, and
//     at most 1 s. One request above 2 MiB at a time waits the whole second, so that smaller writes
//     do not starve it.
//   - Small native requests are rejected too, once a stream has 256 KiB of them in flight. The node
//     does not know their deadlines, so under overload it also serves retries that cannot finish.
//   - Compactions and watches copy a write after it has returned. A call of the public API or the
//     etcd API therefore waits if it holds at least 1 MiB and 1/128 of the heap's limit (the
//     runtime's, less stacks and other overhead), a dozen copies of that would not fit, and two
//     thirds of the heap are in use. It waits once, for up to 1 s or a quarter of its remaining
//     time, and keeps other large calls waiting. A Batch waits as a whole, and again for each large
//     call in it.
//   - A page of up to 2 MiB waits for its measured size, and a larger one for an estimate of up to
//     a full page.
//   - A waiter becomes late after a tenth to a half of its deadline. A partly read etcd list yields
//     by failing. An HTTP upload to the public API waits at most 30 s. An etcd call that its leader
//     rejects times out after at most 7 s, but a scan with a deadline waits until that deadline.
//   - A call gives up its memory if its range has had no leader, or no responding replica, for 2 s.
//     The 2 s begin again after 2 s without such calls, and a call that waits for a slow range
//     lookup keeps its memory.
//   - A client has stopped if it transfers less than 8 KiB/s for 5 s. The node sees a reader's
//     progress in steps of 128 KiB, so that can apply below about 50 kB/s.
//   - A client trickles if it needs over 30 s for its messages at less than 256 KiB/s, or leaves
//     one stream unread for over 30 s. If another client's call of the same size has waited for
//     half its deadline, or was rejected, the newest such connection is closed, one every 2 s.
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
