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
// The budget counts each message once, although decoding and replication copy it. The limit must
// leave room for those copies.
//
// # Progress
//
// A call that holds memory may need more, in its own Stage or in a later one, and on any node. A
// stage whose claims hold little, not counting those that wait, may therefore always grant one
// more, whatever its size. The last stage thus makes progress, and by induction so does each one
// before it. The largest waiting claim goes first, so only one claim at a time grows beyond the
// limit, and each stage exceeds it by at most a sixteenth plus that claim.
//
// Small messages never wait, and a claim that takes only a sliver of the free memory passes those
// that do. A client that stops sending or reading holds only a share of the budget, and loses its
// connection if others need the memory (conn.go).
//
// # Rejected alternatives
//
//   - Reserving the largest possible response. A node of 512 MiB would run four gets at a time.
//   - Admission by the size of the heap. It lags behind a burst, and includes caches and garbage.
//   - Waiting on native streams. Keep-alives would wait behind a large request, and gRPC would
//     meanwhile fill the stream's window, which is sized for Raft.
package membudget
