package canary

// Planted bugs in scans that skip deleted keys, and in pipelined scans.
const (
	// a write leaves its key in a gap
	GapOutlivesWrite Bug = "gap-outlives-write"
	// a read skips a gap whose deletions are above its timestamp
	GapServesOlderRead Bug = "gap-serves-older-read"
	// a pipelined procedure's scan ignores the rows that are not applied yet
	ScanMissesUnapplied Bug = "scan-misses-unapplied"
	// a scan that reads ahead takes a range for complete although only a part of it has arrived
	ReadAheadSkips Bug = "read-ahead-skips"
	// a scan that reads ahead resumes at the start of the last range that it has returned
	ReadAheadRepeats Bug = "read-ahead-repeats"
	// a range deletion deletes several ranges at once without a transaction
	DeletionLeavesHoles Bug = "deletion-leaves-holes"
)

func scanBugs() []Bug {
	return []Bug{
		GapOutlivesWrite, GapServesOlderRead, ScanMissesUnapplied, ReadAheadSkips, ReadAheadRepeats,
		DeletionLeavesHoles,
	}
}
