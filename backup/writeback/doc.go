// Package writeback writes what a backup has newer into a cluster that has recovered from a loss of
// quorum. The recovered ranges are offline from their start (recovery.ClusterPlan.Steps), and the
// caller holds that mode (mode.Switch.BeginWriteBack), so no client sees them without those writes.
//
// # Safety
//
// The backup's state at its checkpoint is exactly what the cluster held then. In a span whose
// replica may be behind the checkpoint, every key is set to that state, or deleted if it is absent
// from it, unless the key has a version above the checkpoint. Such a version is either one that the
// replica had and the backup lacks, or was written after the recovery. The leader decides this per
// key, under its latch, so the write-back can be repeated, even if an interrupted run has already
// admitted clients. It cannot see a deletion that was garbage collected. That of the replica is
// above the checkpoint, and may be lost according to the plan. One made after the recovery began is
// kept until it ends (ranges.Table.HoldForRecovery).
//
// A keyspace cannot be merged key by key, because its revisions form one sequence. One that is
// behind refuses clients from the moment of its recovery until it has been reloaded as a whole.
//
// A key that belongs to a session is not written back. It would get a new version, which detaches
// it, and so become a lock that never expires.
package writeback
