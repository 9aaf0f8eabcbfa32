// Package record reads and writes what a cluster knows about its backups and unfinished restores.
// Only administrators may use it.
//
// A Backup is the progress of the backup to one target. The cluster holds back garbage collection
// at its checkpoint (package ranges/protect), and fails its health check when the checkpoint is too
// old, whether or not an agent is running. A Restore marks a restore that has begun, and the
// cluster fails its health check until the marker is removed.
//
// # Writes
//
// Every write is a compare-and-swap on the record's revision. To create a record, put one with
// revision 0. To renew it or take it over, change and put the value that the last call returned.
// The writer draws each new revision at random. The cluster therefore recognizes a repeated
// request, and a revision never comes back when a record is removed and created again.
//
// Errors match those of package client:
//
//   - client.ErrConflict: the record has another revision. Read it again.
//   - client.ErrNotFound: the record does not exist, as after flotilla backup stop.
//   - client.ErrUnavailable: try again. A write may have been applied, in which case the next one
//     conflicts, and the record names the caller as its owner.
//   - client.ErrDenied, client.ErrInvalid and ops.ErrRefused: retrying does not help.
//
// A Holder does all this for a marker: it claims it, renews it, recovers from lost replies, and
// releases it. The backup agent has its own rules, because its record also detects a rollback.
//
// Owning a record is not a lock. It keeps a second process from doing the same work, but a process
// that has lost its record learns so only at its next write.
//
// # Storage
//
// The records share one row of the system range, and go through the placement driver instead of the
// key-value protocol. The driver needs them anyway, and clients never write system keys.
package record
