package ranges

import "github.com/flotilla-kv/flotilla/proto/metapb"

// A new keyspace inherits the replicas of the range that it is split from, and a removed one moves
// to the replicas of its left neighbor. That neighbor may have only one, by a rule of its own. The
// keyspace therefore runs no procedure until it has enough voters to survive the loss of a node, or
// the placement driver says that it will get no more. Only the first write can wait for this.

// retryGrowingMillis is the pause before a client retries the first write of such a keyspace.
const retryGrowingMillis = 50

// mayAwaitVoters reports whether a keyspace has neither data nor redundancy. It is safe for
// concurrent use.
func (r *Replica) mayAwaitVoters(s *state) bool {
	return !s.desc.IsRedundant() && r.table.cfg.CheckGrowing != nil &&
		(s.data.Stats.Keys == 0 || r.removedAt(s) != 0)
}

// submitUnlessGrowing continues submitRun for such a keyspace.
func (r *Replica) submitUnlessGrowing(d *metapb.RangeDescriptor, w *write) {
	r.table.cfg.CheckGrowing(d, func(err error) {
		if err == nil {
			r.prepareRun(w.req, w)
			return
		}
		resp := unavailable("the keyspace is being created: " + err.Error())
		resp.RetryAfterMillis = retryGrowingMillis
		w.answer(resp)
	})
}
