// Package fairshare shares a node between its tenants: keyspaces, users and anonymous clients.
//
// # Where requests wait
//
// On a saturated node, a quiet tenant's request spends little time in the Raft worker's queue or
// the journal. It waits in sockets and in the Go run queue, behind the goroutines of a busy tenant,
// and does so again for each message between nodes. Those queues cannot be reordered, so the
// scheduler keeps them short, and the busy tenant's excess requests wait here instead.
//
// # Rounds
//
// In each round, every tenant may start a quantum of requests. Further requests wait for a later
// round, oldest first. A round ends when the process has a core to spare (idle.go), so requests
// wait only while all cores are busy. A quiet tenant stays within its quantum, and busy tenants
// start requests of equal cost. The quantum grows while rounds are shorter than targetRound, and
// shrinks otherwise. A tenant bypasses all this if no other has sent a request within activeFor.
//
// The users of a keyspace share its quantum, and their waiting requests take turns (share.go).
//
// A request is scheduled on the node that receives it from the client. If that node forwards it to
// a keyspace, or it is a user's scan, the leader schedules it again, because the first node may
// have cores to spare while the leader has none. Other requests from nodes never wait.
//
// # Cost
//
// A request counts as one when it starts. What it has moved and visited is known only at its end,
// and is then charged as a debt, which later quanta repay (cost.go). An idle node skips the rounds
// that only repay debts, so a debt delays its tenant only on a busy one. A debt alone would let a
// whole quantum of scans start together, so a round also starts only as many requests as the
// tenant's recent ones would fit. Rounds that only repay a debt are short, and must not enlarge the
// quantum.
//
// # Pages
//
// While costly requests make rounds too long, the pages of scans are cut short (page.go), less
// so if only one request waits. The public API keeps the size of its responses, and waits for a
// turn after each part of a scan.
//
// A distant client reads one page per round trip, so short pages would hold it far below its share.
// A tenant therefore earns credit for a longer page while none of its scans waits or runs. A busy
// tenant is never away, and earns none. The longer page is charged like any other.
//
// # Figures
//
// The quantum is at least 32 cheap requests, and grows while rounds take less than 2 ms. A request
// counts as one more for each 4 KiB that it sends or returns, and for each 8 keys that it visits.
// Its debt delays the tenant's later requests by up to 32 rounds. A short page has 128 KiB, or 32
// KiB for each millisecond in which the tenant had no scan at the node. The bytes of a public API
// scan count twice, once read and once sent.
//
// etcd's lease keep-alives have a separate share, eight times as large. Reservations never wait. An
// etcd watch that catches up from history uses its tenant's share, and a call that waits for a lock
// or an event uses none meanwhile.
//
// # Safety
//
// A request that has started holds no slot, and the scheduler does not depend on its end. A waiting
// request depends only on rounds, and a round only on polls of the network, which the Go runtime
// performs about every 10 ms even if no core is idle. No request therefore waits for the completion
// of another. Nodes that forward to each other cannot deadlock, and a request that is blocked on a
// lock, a watch, a slow disk or a missing leader delays nobody here. If a tenant's requests are
// cheap, one with n others ahead of it starts within 1 + u(n+1)/minQuantum rounds, if u users of
// its keyspace wait. Each costly request adds at most 1 + maxDebt/minQuantum rounds.
//
// # Rejected alternatives
//
//   - A limit on each tenant's requests in flight. It must be low to shorten the run queue, and
//     then caps the throughput on slow disks and long links while cores are idle. It does not
//     affect local reads, which finish without blocking.
//   - A smaller quantum: each round costs a log entry and a sync, so throughput falls further.
//   - Charging the time that a request took. On a saturated node, that is mostly the others' time.
//   - Fair queues in the Raft workers: that is not where the time goes.
//   - Delaying a round while a quiet tenant's request is in flight. At best it about halves the
//     tail, and it makes rounds depend on disks and on other nodes.
//   - Pacing rounds to stay below a cgroup's CPU quota. It avoids most throttling, but busy tenants
//     lose their batching, and with it about half of their throughput.
package fairshare
