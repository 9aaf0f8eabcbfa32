// Package server wires a node together and runs it. It opens the ports and the store, starts the
// goroutines, and connects the components. It has no data path logic of its own.
//
// # Lifecycle
//
// New validates the configuration (config.go) and opens the ports and the store. Run determines the
// node's identity from its records, by bootstrapping a cluster, or by joining one (boot.go,
// bootstrap.go, join.go), and agrees on the time with the other nodes. It then creates the
// components and runs them in one errgroup; node.run in node.go lists them all. The first failure
// stops the node. On a graceful stop, the node first drains (drain.go). Serve calls New and Run,
// and repairs a corrupt store between two runs (selfrepair.go).
//
// # Subpackages
//
//   - kvservice, watchservice: the client streams for key-value requests and watches
//   - fairshare: the scheduler that shares a node between keyspaces and users
//   - admin: status, placement commands, permissions and loss-of-quorum recovery RPCs (the planner
//     is internal/recovery)
//   - auth: TLS, authentication, authorization, the audit log and enrollment of new nodes
//   - proxy: forwarding of client streams to nodes that a client cannot reach
//   - repair: self-repair of a node with a corrupt store, and the scrub
//   - members: the registry of node addresses
//   - metrics: the definitions of all Prometheus metrics
//   - clocksync, replicacheck: the logic of clock synchronization and replica consistency checks
//   - internal/driver: the placement driver's goroutine, and routing to the active driver
//   - internal/connlimit, internal/idalloc, internal/pool: connection limits, range IDs, read
//     workers
//   - internal/rollout: whether a rolling restart may stop the next node
//   - internal/noderpc, internal/ctxtime: helpers for calls between nodes and for timers
//
// # Files
//
//   - report.go, control.go, discovery.go: reports to the placement driver, and finding it
//   - membership.go, splitbrain.go, divergence.go: decommissioning, split brain, diverged replicas
//   - position.go, compare.go: disk rollback detection and replica consistency checks
//   - bound.go, clockcheck.go, clockrpc.go, support.go: the clock and node support
//   - etcd.go, etcd_compactor.go: the etcd API's ports, backend and automatic compaction
//   - txn_resolver.go, session_cleanup.go: cleanup after clients that have disappeared
//   - diskfaults.go, slowdisk.go, long_links.go, cpu.go, evacuate.go: alarms, and shedding leaders
//   - quotas.go, predecessors.go: the persisted lists of full prefixes and of replaced clusters
//   - boot_second.go: the checks that keep a leftover --init from creating a second cluster
//   - security.go, access.go: startup checks for TLS, and the persisted and the first access list
//   - status.go, metrics.go, http.go, resources.go: local status, HTTP endpoints, CPU and memory
//
// # Invariants
//
//   - No timestamp above the durable clock bound leaves the node. After a restart, the clock starts
//     at or above that bound, so it never issues a timestamp twice.
//   - The bound is extended only after the clock has been compared with the other nodes' clocks,
//     because a bound that a wrong clock has persisted cannot be lowered.
//   - Only Config.Init bootstraps a cluster. The cluster exists once the identity record is synced,
//     after the first ranges. A crash before that leaves a directory that only Init accepts.
//   - A node's membership state is stored only in the system range. The node learns it from the
//     reply to each report, and stops once it is decommissioned.
//   - A store never serves again once one of its replicas differs from the majority's. The node
//     verifies this itself, and never relies on a peer's message.
//   - Package kvservice rejects keys outside the user prefix, so no other code needs to protect the
//     system range from clients.
//   - No constructor starts a goroutine.
//
// # Lock order
//
// These are the only mutexes of a node and its client that nest, outermost first:
//
//   - members.Registry.saving, members.Registry.mu: saves must be written in the order of the
//     changes.
//   - client.Client.mu, client.peer.mu: the core queues requests during a step.
//   - kvservice.stream.mu, membudget.Budget.mu: a request is charged to its stream and to the
//     node's budget atomically.
//   - kvservice.backlog.mu, fairshare.Scheduler.mu: a request may start only if its stream has no
//     backlog for its tenant.
//   - ranges.Table.mu, then store reads: the check that a replica may be created is atomic with its
//     creation.
//   - store.Identity.mu or store.Identity.peersMu, store.positions.mu, store.slot.mu, wal.Log.mu,
//     store.journal.mu: a commit takes the last four. store.positions.mu is held across a commit
//     that carries a store position, and a concurrent commit proceeds without one instead of
//     waiting.
//
// # Rejected designs
//
//   - Per-range health timers: range reports are driven by changes instead.
//   - Unary calls as the main client path: they reach 0.53 times the throughput of a stream.
//   - Draining with gRPC's GracefulStop: client streams never end on their own.
package server
