// Package bulk moves many rows out of and into a cluster, for backups, restores and imports. It is
// the client of kv.VerbExport and kv.VerbIngest, which only administrators may use. All keys are
// internal keys.
//
//	export.go     Export reads a span: the state at a timestamp, or the versions in an interval
//	load.go       Load writes sorted rows in parallel pages, and can replace a span
//	quota.go      CheckQuotas and QuotaMeter compare a load with the quotas of its prefixes
//	split.go      Split prepares ranges for a large load
//	request.go    requests and errors; Now, Boundaries, RaiseThreshold and CheckNodes
//	walk.go       Walk visits many ranges at a time; ClusterNow and SetMode
//
// # Ranges
//
// A leader serves the part of a request that its range holds, and says where to continue. This
// package therefore needs no descriptors, and splits, merges and failovers need no code here:
// package client routes and retries each request, which is safe because both verbs are idempotent.
//
// The client's core reads many small ranges for one page of an export, as it does for a scan. A
// probe is such a page of an empty interval, and tells where the ranges end. Writes then go to all
// of them at once.
//
// # Loads
//
// A load is not atomic. Each page becomes ordinary versions at a new timestamp, so watches,
// follower reads and backups see it like any other write. Rows that the cluster already holds are
// skipped, which makes it cheap to run an interrupted load again.
//
// Just before each page, the loader asks the leader for a timestamp, and the page leaves the keys
// alone that were written after it. So a load overwrites everything that was acknowledged before it
// began, and a retried page never undoes a write that followed its first attempt. One timestamp for
// the whole load would save a round trip per page, but would have to be protected from garbage
// collection for as long as the load takes.
//
// # Errors
//
// A failed request returns a *client.Error, so errors.Is works with client.ErrTooOld,
// client.ErrDenied and the others.
//
// # Rejected alternatives
//
//   - Replicating SSTables would save little: they bypass the journal, their installation stalls
//     commits, and older followers could not apply them.
//   - Keeping the rows' original timestamps would write below closed timestamps.
//   - The in-memory cluster of package clienttest does not implement the verbs, because they are
//     not part of the client's API.
package bulk
