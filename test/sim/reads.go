package sim

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
)

// submit passes a client's request to the node's replicas, directly or as a batch of one, and
// checks the response.
func (n *node) submit(r *kv.Request, done func(*kv.Response)) {
	done = n.sim.checker.acks.observe(n, r, done)
	done = n.sim.checker.acks.checkTimestamp(n, r, done)
	done = n.sim.deadlocks.observe(n, r, done)
	done = n.sim.holds.observe(n, r, done)
	done = n.sim.adding.observe(r, done)
	if r.ID%2 == 0 {
		n.table.Submit(r, done)
		return
	}
	n.table.SubmitBatch([]ranges.Call{{Request: r, Done: done}})
}

// pauseRead runs before each step of a read, and sometimes suspends the read as if its goroutine
// were descheduled. The read is lost if the process exits.
func (n *node) pauseRead(step string, resume func()) {
	s := n.sim
	if n.table != nil {
		// keep cache hits independent of the cache library's goroutine scheduling
		n.table.WaitRowCache()
	}
	length := time.Duration(0)
	switch {
	case s.pauseAt != nil:
		length = s.pauseAt(n, step)
	case chance(s.readRand, s.options.ReadPauses):
		length = s.readPause()
	}
	if length == 0 {
		resume()
		return
	}
	s.count("reads_paused_before_" + step)
	n.after(length, resume)
}

// readPause draws how long a read is suspended.
func (s *Sim) readPause() time.Duration {
	switch p := s.readRand.IntN(10); {
	case p < 5:
		return between(s.readRand, time.Microsecond, 3*time.Millisecond)
	case p < 9:
		return between(s.readRand, time.Millisecond, 2*s.options.Promise)
	default:
		return between(s.readRand, s.options.Promise, 3*time.Second)
	}
}
