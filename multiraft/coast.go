package multiraft

import (
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// A group that is written a few times a second would spend more messages on its ticks than on its
// entries: the commit index goes to the followers alone, shortly before the next entry would have
// brought it, and heartbeats ask what the answers to appends have just said. So a leader whose
// writes go well coasts: it stays awake, but lets its ticks pass.
//
// That is safe for the reason for which a group may sleep: ticks decide nothing but when a message
// is repeated and when a leader without a quorum gives up, and the followers are held by their
// nodes' promises. Anything unusual ends it with the next tick, a lost message with the one after.
//
// The price is that followers learn later what is committed: for so long they cannot serve it, nor
// bear witness to it if other disks go back in time (contest.go). So leaders coast only where it
// pays: in a shard that is crowded with busy groups.

// defaultCrowd is never reached. With 32, puts over 1,000 ranges are a quarter faster, but some
// failovers take a second and more (scripts/bench/unavailability kill), for an unknown reason.
const defaultCrowd = 1 << 30

// coastTicks is how many ticks a leader lets pass after its last entry. With the next one the
// followers learn that this entry is committed.
const coastTicks = 3

// coasting is what a leader remembers from tick to tick.
type coasting struct {
	last    uint64 // index of the log at the last tick
	until   uint64 // tick
	awaited uint64 // followers are told without delay that this index is committed
}

// noteAwaited is called with the entries that are appended to the log.
func (g *Group) noteAwaited(entries []*raftpb.Entry) {
	if g.status.IsLeader && !g.plain(entries) {
		g.coasting.awaited = entries[len(entries)-1].GetIndex()
	}
}

// coasts says whether a leader may let this tick pass. Call it once in each tick.
func (g *Group) coasts(transferring bool) bool {
	before := g.coasting.last
	if last, _ := g.log.LastIndex(); last != before {
		g.coasting.last, g.coasting.until = last, g.shard.now+coastTicks
	}
	// Followers have had a whole tick for the entries up to before.
	follow, least := true, g.applied
	g.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		least = min(least, ids.Index(pr.Match))
		if p := g.peer(ids.ReplicaID(id)); id != uint64(g.cfg.Replica) && p != nil && p.present() {
			follow = follow && pr.State == tracker.StateReplicate && pr.Match >= before &&
				p.ack == p.support.View().Epoch && p.committed >= g.coasting.awaited
		}
	})
	g.cut.safe = max(g.cut.safe, least) // at hand here; for logs that grow slowly (renewLog)
	return g.shard.crowded && g.shard.now < g.coasting.until && follow &&
		uint64(g.applied) >= before && g.undisturbed(transferring) &&
		g.Lease(g.status.Term, 0) == LeaseHeld
}
