package ranges

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The leaders of a crowded node let their followers lag by seconds (multiraft/rest.go), but only
// while nobody depends on those followers. The node decides that for all its leaders together: a
// range with few follower reads, or with a new leader, would otherwise miss most of them.

const (
	// followerReadsLast is how long followers are kept fresh after a follower read on this node.
	followerReadsLast = 10 * time.Minute
	// catchUpLast is the same after a caller has compared applied indexes, or was in a hurry to
	// unload a replica. It exceeds the pause between two rollout checks.
	catchUpLast = 15 * time.Second
)

// keepFollowersFresh stops the node's leaders from resting for about d. It is safe for concurrent
// use, and writes shared memory at most once a second.
func (t *Table) keepFollowersFresh(d time.Duration) {
	until := t.cfg.Physical.Monotonic() + d
	if old := t.freshUntil.Load(); until-time.Duration(old) > time.Second {
		t.freshUntil.CompareAndSwap(old, int64(until))
	}
}

// noteFollowerRead records a follower read, whether or not a follower serves it.
func (r *Replica) noteFollowerRead() {
	if r.holdsUserKeys() {
		r.table.keepFollowersFresh(followerReadsLast)
	}
}

// mayLag implements multiraft.GroupConfig.MayLag. Nodes read the ranges without user keys from
// their own replicas, without asking the leader.
func (r *Replica) mayLag() bool {
	until := time.Duration(r.table.freshUntil.Load())
	return r.holdsUserKeys() && (until == 0 || r.table.cfg.Physical.Monotonic() >= until)
}

func (r *Replica) holdsUserKeys() bool {
	start := r.descriptor().GetStart()
	return len(start) > 0 && start[0] == kv.UserPrefix
}
