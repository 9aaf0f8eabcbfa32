// Package loadtest runs workloads against a store and measures throughput, latency and
// availability.
//
// # What is measured
//
// Latency is the time from an operation's intended start to its end, on this process's monotonic
// clock. In the open loop (with a rate), operation i is due at i/rate whether or not a client is
// free, so a stall is charged to every operation that would have arrived during it. This avoids
// coordinated omission. In the closed loop, a client starts its next operation when the previous
// one ends, which hides stalls. The output names the loop, and counts open-loop operations that
// never started because no client was free.
//
// An operation is measured if it is due after the warm-up. Rates count the successes that end
// within the window; percentiles also include those that end later. Failures are excluded from
// percentiles. They are counted by kind in the second in which they end, and separately for the
// warm-up. A read that finds nothing is a success, and is also counted as missing.
//
// # Availability
//
// A gap is a period without a success. The longest gap is reported overall, per operation and per
// range. Ranges are listed at the start; one that splits during the run is measured as a whole and
// marked. For a store without ranges, or with too many to list, the keyspace is divided into equal
// buckets. A rarely used range has long gaps without any failure, so compare its gap with its mean
// interval between successes.
//
// # Probes
//
// Run picks records at random, so it reveals little about one range among a thousand. Probe sends
// operations to every range at regular intervals, one at a time, and bounds each range's outage: it
// is at least the longest wait since an intended start, and at most the longest gap between two
// successes. The calm phase before a fault is reported separately.
//
// # Transactions
//
// The bank workload also checks correctness: transfers must conserve money, so every snapshot of
// the accounts must have the same sum. A violation ends the run with ErrWrongData. Against etcd, a
// transfer works as in etcd's own client: one request reads the accounts, and a second compares
// their revisions and writes.
//
// The file-system workload (fs.go) checks every inode that it reads against its directory entry,
// and the whole tree at the end.
//
// Verify checks strict serializability: it records every operation of several clients and searches
// for a valid order. The search is exponential, so keys are divided into small sets that no
// operation crosses, and each set is retired after a few hundred operations.
//
// # Goroutines
//
// Run starts one goroutine per client (on demand in the open loop), one that waits for them, one
// per watcher, and one that audits the bank or compacts the history. It reports on the caller's
// goroutine. Clients share a few mutex-protected recorders, which each report drains. Probe starts
// one goroutine per range and operation kind. All have exited when Run or Probe returns. An API
// that uses batches has two per connection and one per open batch, until it is closed.
//
// # Rejected alternatives
//
//   - Storing every sample: memory would grow with throughput.
//   - One histogram for all clients: its lock would be contended.
//   - One histogram per client: each needs 139 KB.
//   - Measuring from the actual start: it hides queueing.
//   - Sampling the zipfian distribution by summing its series: slow for large keyspaces.
package loadtest
