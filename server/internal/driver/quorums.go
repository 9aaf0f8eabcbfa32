package driver

import "github.com/flotilla-kv/flotilla/internal/ids"

// Quorums passes the result of placement.Driver.Quorums to done, or no nodes if the driver is busy.
// It does not block, and neither must done.
func (r *Runner) Quorums(done func(nodes []ids.NodeID, spare int)) {
	queued := r.offer(false, func() {
		r.driver.SetActive(r.leads(), r.now())
		done(r.driver.Quorums())
	})
	if !queued {
		done(nil, 0)
	}
}
