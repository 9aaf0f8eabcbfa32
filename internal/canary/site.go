package canary

// Bugs in the switch between sites.
const (
	// sessions and leases keep their IDs in a promotion that loses writes
	PromotionKeepsSessions Bug = "promotion-keeps-sessions"
)

// SiteBugs returns the bugs above.
func SiteBugs() []Bug {
	return []Bug{PromotionKeepsSessions}
}
