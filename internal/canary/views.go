package canary

// Bugs in a view's snapshot; see client/core/clocks.go.
const (
	// the leader that serves the first read chooses the snapshot alone
	ViewSkipsClocks Bug = "view-skips-clocks"
	// a round does without one more node than every quorum can spare
	ViewSparesTwoNodes Bug = "view-spares-two-nodes"
	// a caller shares the round that is already in flight
	ViewJoinsRound Bug = "view-joins-round"
	// a read in an uncovered span is not confirmed
	ViewTrustsUncovered Bug = "view-trusts-uncovered"
)

// ViewBugs returns the bugs above.
func ViewBugs() []Bug {
	return []Bug{ViewSkipsClocks, ViewSparesTwoNodes, ViewJoinsRound, ViewTrustsUncovered}
}
