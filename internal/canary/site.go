package canary

// Bugs in the switch between sites. Each is for one checker of test/bubble/sites.
const (
	// sessions and leases keep their IDs in a promotion that loses writes
	PromotionKeepsSessions Bug = "promotion-keeps-sessions"
	// a planned promotion does not wait for the primary's last writes
	SwitchSkipsLastWrites Bug = "switch-skips-last-writes"
	// a standby's copy keeps the etcd keys that the backup lacks
	CopyKeepsLostKeys Bug = "copy-keeps-lost-keys"
	// the public API accepts the versions of another cluster
	APIIgnoresCluster Bug = "api-ignores-cluster"
	// an agent backs up a drill
	AgentStoresDrill Bug = "agent-stores-drill"
	// an agent leaves its cluster open after the standby has taken over
	AgentIgnoresPromotion Bug = "agent-ignores-promotion"
	// a demoted primary lets its clients wait, like any offline cluster
	DemotionSeemsTemporary Bug = "demotion-seems-temporary"
)

// SiteBugs returns the bugs above.
func SiteBugs() []Bug {
	return []Bug{
		PromotionKeepsSessions, SwitchSkipsLastWrites, CopyKeepsLostKeys, APIIgnoresCluster,
		AgentStoresDrill, AgentIgnoresPromotion, DemotionSeemsTemporary,
	}
}
