// Package restore writes the state that a backup holds at one timestamp into a cluster or a file.
//
//	restore.go       the order of the steps
//	options.go       what to restore, and the result
//	contents.go      checking and reading the backup
//	salvage.go       damaged backups, and the report of what is missing
//	deletions.go     moments inside a deletion, and what an undelete waits for
//	changes.go       the plan: what changes besides keys
//	destination.go   checks of the cluster: emptiness, room, value size, clock
//	backups.go       the cluster's own backups, and the moment that undoes a restore
//	lineage.go       keeps drills and other outdated states from replacing real data
//	recent.go        moments after the end of the cluster's own backup
//	marker.go        the record of an unfinished restore, and resuming
//	load.go          native keys and keyspaces
//	sessions.go      writing and ending sessions
//	access.go        users, roles and tokens
//	access_latest.go why those are the latest, whatever moment is restored
//	rules.go         placement rules
//	quotas.go        quotas
//	offline.go       the cluster's mode during a restore
//	closed_span.go   the same for a prefix
//	standby*.go      a full restore that keeps following the backup, until it is promoted
//	file.go          restores without a cluster
//
// # Order
//
// Everything that can be checked is checked before the first write, including the hash of every
// object. A dry run then takes the same path as a restore, and only counts.
//
// Clients are kept away from the destination from before the last checks until after the last
// write (run.checkMode). A marker in the cluster fails its health check until the restore ends.
// A full restore then raises the GC threshold, so that older watch positions get an error, and sets
// the rules and the access list, so that the data is never in the wrong region or open to everyone.
// Native keys, keyspaces and sessions follow. If the backup lacked data, the marker outlives the
// restore (marker_incomplete.go).
//
// # Resuming
//
// Every step makes part of the cluster equal to the backup, so it can be repeated. A restore
// therefore resumes by starting again, and the marker needs to hold only the timestamp. Nodes skip
// the rows that they already have. A position in the marker would save comparing them, but would
// not notice what was written there since.
//
// The marker is not a lock. A restore that is paused for longer than ownerGone may be taken over.
// The new run's mode, closed span or keyspace load then fences it. An undelete may go on until its
// next renewal, which is harmless.
//
// # Why nothing goes backwards
//
// The data returns as ordinary writes, with new versions. In the source's own cluster those are
// above all earlier ones. Another cluster's clock must first pass the end of the backup by
// clockMargin. That cannot cover a source whose clocks were ahead by more than the outage lasted,
// and that kept writing long after its backup had stopped. Keyspace revisions (package keyspace)
// and fencing tokens (package recipes) are derived from the same clock.
//
// The backup lacks the keyspaces that were created after its moment. The marker of a full restore
// therefore makes the cluster start all later keyspaces at that clock too. The restore itself
// raises the revisions of the empty keyspaces that another cluster already has.
//
// A restore of a prefix does not raise the GC threshold. The threshold belongs to whole ranges, so
// that would disturb other keys. It is also unnecessary in the source's own cluster, where a watch
// receives the restore as ordinary changes.
//
// # The destination's own backup
//
// A restore in place can be undone by restoring the moment before it, so it must not break the
// backup that holds that moment. Raising the GC threshold would, if the agent still needed older
// history. A full restore therefore waits for running agents twice: until they have stored the
// moment before it, and until they have passed the new threshold. If the cluster holds history for
// a backup whose agent is not running, the restore is refused unless that backup has all writes.
//
// # Checks
//
// Only --replace without --as may empty the destination. No recovery may be unfinished, values must
// fit --max-value-size, and the cluster's clock must be less than about a minute behind the backup.
// A restore into another cluster waits until its clock is 10 seconds past the backup. On a standby
// that has taken over from the backup's cluster, --replace needs --at.
package restore
