package canary

// Planted bugs in dormant replicas.
const (
	// a follower unloads without its leader's notice, and so forgets its promise
	FollowerUnloadsBound Bug = "follower-unloads-bound"
	// a leader keeps serving under its lease after it has sent the notice
	LeaseOutlivesNotice Bug = "lease-outlives-notice"
	// a range sleeps although it has a transaction's lock
	SleepsWithLock Bug = "sleeps-with-lock"
	// a loaded replica leaves its mark on disk
	MarkSurvivesLoad Bug = "mark-survives-load"
	// a read that began before its replica was unloaded does not notice the successor's changes
	UnloadedStillServes Bug = "unloaded-still-serves"
	// a snapshot is admitted as if the node's dormant replicas did not exist
	SnapshotIgnoresMark Bug = "snapshot-ignores-mark"
	// a vote request creates an uninitialized replica in place of a dormant one
	CandidateIgnoresMark Bug = "candidate-ignores-mark"
	// a frozen right half is removed although its dormant left half has yet to absorb it
	DormantLeftAbsent Bug = "dormant-left-absent"
	// a mark has no due times
	DueTimeLost Bug = "due-time-lost"
	// the driver takes one voter's mark for those of all
	DriverTrustsOneMark Bug = "driver-trusts-one-mark"
	// the driver keeps a node's confirmations through its restart
	RestartKeepsConfirmations Bug = "restart-keeps-confirmations"
	// a dormant replica serves a read without asking the other voters
	DormantReadAsksNobody Bug = "dormant-read-asks-nobody"
	// a watch of dormant ranges goes on after one of them was loaded
	WatchMissesWake Bug = "watch-misses-wake"
)

// DormancyBugs returns the bugs above.
func DormancyBugs() []Bug {
	return []Bug{
		FollowerUnloadsBound, LeaseOutlivesNotice, SleepsWithLock, MarkSurvivesLoad,
		UnloadedStillServes, SnapshotIgnoresMark, CandidateIgnoresMark, DormantLeftAbsent,
		DueTimeLost, DriverTrustsOneMark, RestartKeepsConfirmations, DormantReadAsksNobody,
		WatchMissesWake,
	}
}
