// Package server assembles a node: it owns every goroutine, every port and the wall clock, and has
// no logic of the data path itself.
//
// # Life of a process
//
// New validates the configuration, opens the ports and the store, and refuses what cannot work,
// with a one-line error that names the problem and the remedy. Run then determines the identity of
// the node (boot.go: from its records, by creating a cluster, or by asking one) and the time
// (clockcheck.go: from most of the other nodes). It creates the parts (node.go) and runs them all
// in one errgroup: node.run reads like a table of contents of the system. The first part that
// fails ends the others, and the process.
//
// # Rules
//
//   - No stamp above the durable clock bound leaves the node: the bound is extended and confirmed
//     on disk before the clock may use it (bound.go), and once before the first frame.
//   - After a restart, the clock begins at the larger of the wall clock and the durable bound, so
//     it never issues a timestamp twice. A clean stop ends the clock and records where it ended
//     (bound.go).
//   - A clock only extends its bound after it was compared with the clocks of the other nodes:
//     what a wrong clock has made durable cannot be taken back.
//   - Only Init creates a cluster; joining never does. The cluster exists from one point on: the
//     fsynced identity record, which follows the ranges. A crash before it leaves a directory that
//     only Init may continue.
//   - placement.Driver is a step function that is not safe for concurrent use. One goroutine owns
//     it (driver.go), all others post to its mailbox, and the answers to its key-value calls also
//     arrive through that mailbox.
//   - The node of the placement driver answers requests about placement, regardless of which node
//     receives them. A new driver first gets a moment to learn of all ranges, so that "there is no
//     such range" never means "I do not know yet" (askdriver.go).
//   - The standing of a node is only stored in range 1. The node learns it from each answer to a
//     report; when it is decommissioned, it stops (standing.go).
//   - A node stops for good when its copy of a range differs from what most of the others hold. It
//     must find that by its own count, and does not trust a message (compare.go).
//   - Clients can only reach user keys: package kvservice refuses a key outside the user prefix,
//     so the system range needs no check elsewhere.
//
// # Goroutines
//
// Per node: those of multiraft.Host and rpc.Transport, the clock bound, the comparison of the time
// with other nodes, the withdrawal of promises of support (nodelease.go), the driver, the
// reporter, the refill of range ids, maintenance, the comparison of replicas, the read pools,
// HTTP, gRPC, and the one that waits for the end. Per client stream: its reader (the handler of
// grpc) and its writer. No constructor starts a goroutine.
//
// # Rejected
//
//   - Health by timers over every range: facts are maintained by change.
//   - A lock around the driver: its methods call back into it through the key-value path.
//   - Unary calls as the main client path: they have 0.53 of the throughput of the stream.
//   - Draining with GracefulStop of grpc: batch streams never end by themselves.
package server
