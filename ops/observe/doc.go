// Package observe queries the records that nodes keep in memory, and merges them into the reports
// that the command line prints and the console serves. Both encode the same structs as JSON.
//
// Each node answers for itself, so a report needs neither a quorum nor the placement driver. All
// nodes are queried in parallel. A node that cannot be reached directly is queried through another,
// and one that has not answered within a second is named in the report's Coverage. A query fails
// only if no node answers.
//
// Nodes filter their replies by the caller's permissions. Fields named Text and Label are safe to
// display on one line. Other strings are exact, and need escaping (see Escape).
//
//   - observer.go, route.go: finding and querying the nodes
//   - top.go, series.go, latency.go: rates and latencies
//   - node.go: the resources of one node
//   - findings.go, findings_links.go, findings_locks.go: the diagnoses that Top reports
//   - locks.go, locks_queues.go: locks and elections, which are read from keys and need a quorum
//   - usage.go: the size and load of prefixes and keyspaces, which the placement driver adds up
//   - hot.go, slow.go, clients.go, users.go, events.go, heat.go: one report each
//   - text.go: keys and numbers as text
package observe
