// Package clienttest provides an in-memory Flotilla cluster for testing code that uses package
// client.
//
//	s := clienttest.Start(t, 3)
//	c, err := client.Open(ctx, s.Endpoints())
//
// The client connects over loopback, and routes and retries as usual, but the cluster has no disks
// and no Raft, so it starts in milliseconds. It provides the consistency guarantees of a real
// cluster and enforces the default limits. It never collects garbage, so every version stays
// readable. Its data is lost when the test ends.
//
// # Time
//
// The cluster's clock runs with the system's. [Server.Advance] moves it ahead, so that a test need
// not wait for a key, a session or the claim on a job to expire.
//
// # Injecting faults
//
// [Server.Stop], [Server.Leave] and [Server.Restart] stop and start nodes. [Server.Split],
// [Server.Merge] and [Server.Transfer] change ranges and their leaders. [Server.Fates] drops,
// refuses or disconnects individual requests, for example to test how your code handles
// client.ErrUnknownOutcome. [Server.ExpirePositions] makes watches fall behind. Nodes are numbered
// from 1.
//
// All methods of [Server] are safe for concurrent use. Its goroutines exit when the test ends.
package clienttest
