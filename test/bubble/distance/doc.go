// Package distance counts the round trips that operations wait for, on the fake clock of package
// bubble. It has only tests.
//
// Each operation runs against three nodes, in three layouts:
//
//   - near: everything is close together. This is the baseline, which holds the waits for timers.
//   - regions: the nodes are far apart, and the client is beside node 1.
//   - client: the nodes are together, and the client is far from them.
//
// A count is the time that a layout adds to the baseline, divided by the round-trip time. Placement
// is paused. Node 2 leads the ranges, and runs the placement driver, so in regions every request
// has to travel. The exception are the ranges of cluster.wide, which all nodes lead in turn.
//
// An operation with a size runs at N and at 10 N keys, ranges, leases or watches, and its count may
// grow only by what it declares. To add operations, call register in a file of their own. This
// prints the counts of some of them:
//
//	go test ./test/bubble/distance -v -run TestRoundTrips/GROUP -distance.only=REGEXP
//
// The flag -update rewrites the manual's table from the asserted limits.
package distance
