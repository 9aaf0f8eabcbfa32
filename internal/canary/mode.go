package canary

// Bugs in the cluster's mode.
const (
	// a write checks the mode before it has its latches
	ModeCheckedAtAdmission Bug = "mode-checked-at-admission"
	// a merge takes the right half's mode, even if its epoch is lower
	MergeTakesOlderMode Bug = "merge-takes-older-mode"
	// a holder can still write after another has taken over
	ModeAcceptsOldHolder Bug = "mode-accepts-old-holder"
)

// ModeBugs returns the bugs above.
func ModeBugs() []Bug {
	return []Bug{ModeCheckedAtAdmission, MergeTakesOlderMode, ModeAcceptsOldHolder}
}
