package canary

// Planted bugs in the client's half of reads that span ranges.
const (
	// a round is accepted although it was not quiet
	SnapshotUnchecked Bug = "snapshot-unchecked"
	// a request carries the highest stamp of any node
	SnapshotAnyStamp Bug = "snapshot-any-stamp"
	// a request carries a stamp that has arrived after its round began
	SnapshotLateStamp Bug = "snapshot-late-stamp"
	// a round that follows a hold is accepted although it was not quiet
	SnapshotTrustsHold Bug = "snapshot-trusts-hold"
	// a round is repeated without a hold
	SnapshotNeverHolds Bug = "snapshot-never-holds"
	// a repeated hold has a new age
	SnapshotAgeRenewed Bug = "snapshot-age-renewed"
	// a scan of one range is accepted although the range had locks
	SnapshotIgnoresLocks Bug = "snapshot-ignores-locks"
	// a read-only transaction refreshes only the keys that were not quiet
	SnapshotPartlyRefreshed Bug = "snapshot-partly-refreshed"
)

func snapshotBugs() []Bug {
	return []Bug{
		SnapshotUnchecked, SnapshotAnyStamp, SnapshotLateStamp, SnapshotTrustsHold,
		SnapshotNeverHolds, SnapshotAgeRenewed, SnapshotIgnoresLocks, SnapshotPartlyRefreshed,
	}
}
