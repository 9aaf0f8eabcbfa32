package canary

// Planted bugs in gets, quiet checks and holds.
const (
	// a get of the newest value does not wait for the writes in flight
	GetPassesWrite Bug = "get-passes-write"
	// a get of the newest value does not wait for a lock
	GetPassesLock Bug = "get-passes-lock"
	// keys are quiet since a stamp from before the node began to serve them
	QuietIgnoresLeader Bug = "quiet-ignores-leader"
	// keys are quiet although a write is in flight
	QuietIgnoresWrites Bug = "quiet-ignores-writes"
	// keys are quiet although they are locked
	QuietIgnoresLocks Bug = "quiet-ignores-locks"
	// keys are quiet although a lock was released after the stamp
	QuietIgnoresUnlock Bug = "quiet-ignores-unlock"
	// keys are quiet although they have a version above the stamp
	QuietIgnoresVersions Bug = "quiet-ignores-versions"
	// keys are quiet although a value has expired since the stamp
	QuietIgnoresExpiry Bug = "quiet-ignores-expiry"
	// holds and writes are ordered by arrival
	HoldIgnoresAge Bug = "hold-ignores-age"
	// a hold lets younger writes pass
	HoldBlocksNothing Bug = "hold-blocks-nothing"
	// a lock request waits for a hold
	LockWaitsForHold Bug = "lock-waits-for-hold"
)

// ReadBugs returns the bugs of this file.
func ReadBugs() []Bug {
	return []Bug{
		GetPassesWrite, GetPassesLock, QuietIgnoresLeader, QuietIgnoresWrites, QuietIgnoresLocks,
		QuietIgnoresUnlock, QuietIgnoresVersions, QuietIgnoresExpiry, HoldIgnoresAge,
		HoldBlocksNothing, LockWaitsForHold,
	}
}
