// Package client is the Go client for Flotilla, a sharded, replicated key-value store.
//
//	c, err := client.Open(ctx, []string{"127.0.0.1:7001"}, client.WithToken(token))
//	if err != nil {
//		return err
//	}
//	defer c.Close()
//
//	version, err := c.Put(ctx, []byte("user/7"), []byte("Ada"))
//	result, err := c.Get(ctx, []byte("user/7"))
//	for row, err := range c.Scan(ctx, []byte("user/"), []byte("user0")) { ... }
//
// A [Client] is safe for concurrent use and batches concurrent requests, so share one per process.
// Calls copy their arguments, and the results belong to the caller. For a longer introduction, see
// docs/guide/client.md in the repository.
//
// # Operations
//
//   - Single keys: [Client.Get], [Client.Put], [Client.Delete], [Client.CompareAndSwap] and the
//     counter [Client.Add].
//   - Many keys: [Client.Scan], [Client.DeleteRange], [Client.DeletePrefix] and [Client.Batch].
//   - Atomic updates: [Client.Atomic] within one range, [Client.If] and [Client.Txn] across ranges,
//     and [Client.Begin] for callers that retry by themselves.
//   - Several reads at one snapshot: [Client.GetAll] and [Client.View].
//   - Historical and follower reads: [AtVersion], [AtTime] and [Stale].
//   - Change notifications: [Client.Watch].
//   - Keys that disappear with their owner: [Client.NewSession].
//   - Traces and metrics of all these: [WithObserver].
//
// # Guarantees
//
// Single-key operations are linearizable. Transactions, GetAll and scans of up to 1,024 ranges are
// strictly serializable; [Client.GetAll] has an exception for keys that keep expiring.
// A range deletion operates on one snapshot, however many ranges it covers.
//
// # Deadlines and retries
//
// The client retries through node failures, elections and range changes until the context ends, so
// give every call a deadline. However often it is retried, a write is applied at most once. A write
// that fails with [ErrUnavailable] was not applied and never will be, so it is safe to repeat. One
// that fails with [ErrUnknownOutcome] may or may not be applied. Test errors with errors.Is.
// A write that has only been refused starts no new round of attempts in the last tenth of its time
// (at most 500 ms), so that it ends as unavailable and not with an attempt in flight.
//
// The client fails over immediately when a connection breaks, and within 200 ms when a node stops
// responding (see [WithPingAfter]). It needs to reach only one of the endpoints, which then proxies
// requests to the other nodes.
//
// # Supported API
//
// These packages are Flotilla's supported Go API, and stay compatible between releases:
//
//   - client, this package
//   - client/recipes: a lock, leader election and a work queue
//   - client/clienttest: an in-memory cluster for tests
//   - proto/adminpb and proto/metapb: the messages that [Client.Admin] uses
//
// Every other package in the module, including client/core and client/plumbing, is an
// implementation detail that may change in any release, apart from the types that the packages
// above expose.
package client
