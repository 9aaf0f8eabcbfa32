package canary

// Planted bugs in scans that skip deleted keys, and in pipelined scans.
const (
	// a write leaves its key in a gap
	GapOutlivesWrite Bug = "gap-outlives-write"
	// a read skips a gap whose deletions are above its timestamp
	GapServesOlderRead Bug = "gap-serves-older-read"
	// a pipelined procedure's scan ignores the rows that are not applied yet
	ScanMissesUnapplied Bug = "scan-misses-unapplied"
)

func scanBugs() []Bug {
	return []Bug{GapOutlivesWrite, GapServesOlderRead, ScanMissesUnapplied}
}
