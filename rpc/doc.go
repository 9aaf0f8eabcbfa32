// Package rpc is the transport between nodes. It uses one connection per peer and traffic class,
// datagrams for node support, a hand-written codec for Raft messages, and one sender per peer that
// batches its bounded queue into frames. It also implements the peer handshake (Handshake) and
// datagram encryption (DatagramCipher).
//
// # Traffic classes
//
// HTTP/2 streams on one TCP connection have no priorities, so each class has its own connection,
// and a heartbeat never waits behind a snapshot.
//
//   - Raft: one stream per ordered pair of nodes. After a Hello in each direction, frames flow one
//     way, and the receiver sends keep-alives that carry its store position. It closes a minute
//     after the last message if the nodes share no range.
//   - Support: datagrams of about 100 bytes, because leases expire if they are late (nodelease.go).
//     If no stream can be opened, datagrams also carry Raft messages, through a relay if necessary
//     (detour.go).
//   - Snapshot: on connections of their own, SnapshotSlots at a time each way, throttled.
//   - Control: unary calls to the Admin and Control services, on a persistent connection. It is
//     closed if it reaches the wrong node (addressee.go).
//
// # Frames
//
// A frame holds a version, a kind, the sender's hybrid logical timestamp (its stamp), the sender's
// ID, a payload and a CRC32C. The checksum is needed because traffic may be plaintext and TCP's
// checksum misses one damaged segment in 65,536. The sender reads its clock after it adds the last
// message, and the receiver adopts the stamp before it handles any part of the frame. A frame whose
// stamp is too far ahead is dropped entirely. A stamp never exceeds the durable clock bound,
// because hlc.Hybrid neither issues nor adopts such timestamps.
//
// # Mixed versions
//
// A Hello lists the protocol extensions that a node supports (Features), and frames omit whatever
// the peer does not support. It also carries the cluster version, which the peer persists before it
// handles anything that may use that version's formats. When the version rises, the node sends
// another Hello on the open stream. A binary that does not support the version is rejected.
//
// # Memory
//
// A decoded Raft message and its scalars share one allocation, and its entries share a slab. Data
// in a small frame aliases the frame. In a large frame each message's data is copied, so that one
// cached entry of a quiet group cannot pin megabytes. The decoder validates counts before it
// allocates.
//
// # Goroutines
//
// NewTransport starts none. Run owns one sender per peer, SnapshotSlots snapshot senders and a
// watchdog. For node support it also runs two request loops (periodic and on demand), a receiver,
// two workers for blocking tasks (DNS lookups and handshakes), an address refresher and two detour
// loops. Send and SendSnapshot are safe for concurrent use and never block; Run starts the sender
// for a new peer. Inbound streams run on gRPC's handler goroutines, each with one more goroutine
// for keep-alives.
//
// # Failures
//
// Send returns false if the peer's queue is full or the peer is in reconnect backoff, and Raft then
// probes. The watchdog closes a stream after silenceLimit silent periods (4 s), because gRPC's
// client keepalive cannot be set below 10 s. When a stream breaks, the sender drops its queue and
// calls Lost: Raft must resend in-flight messages anyway, and late ones are useless. The reconnect
// backoff grows from 10 ms to 1 s. Its jitter is a hash of the node pair and the attempt, so it
// needs no random source. Datagrams are not retransmitted; the next one replaces a lost one.
//
// # Rejected alternatives
//
//   - One connection for all classes: see above.
//   - Delaying a frame to batch more messages: throughput with one operation in flight drops to
//     38%.
//   - Acknowledging frames: Raft already retransmits.
//   - gRPC's own reconnection for streams: its backoff starts at one second, and Raft must be told
//     about an outage.
package rpc
