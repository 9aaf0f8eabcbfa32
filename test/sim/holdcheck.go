package sim

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// holdStuckAfter is a little less than the lifetime of a hold. In a calm run, it is also dozens of
// round trips.
const holdStuckAfter = 90 * time.Millisecond

// holdChecker checks the progress of holds in a calm run. The history cannot show a deadlock,
// because the expiry of a hold ends it.
type holdChecker struct {
	sim       *Sim
	on        bool
	elections int // before the checks began
}

// observe wraps a request's callback at the serving node.
func (c *holdChecker) observe(n *node, r *kv.Request, done func(*kv.Response)) func(*kv.Response) {
	s, arrived := c.sim, c.sim.loop.now
	if r.IsHold() {
		s.count("holds")
	}
	if !c.on {
		return done
	}
	request := *r
	return func(out *kv.Response) {
		switch waited := s.loop.now - arrived; {
		case s.counters["elections"] != c.elections: // a new leader has no holds
		case waited >= holdStuckAfter:
			s.fail("a %s of %q has waited on %s for %s", request.Verb, request.Key, n, waited)
		case s.options.Focus == FocusPuts && request.Ticket != 0 && foundChange(&request, out):
			s.fail("a held round on %q has failed without a fault or a transaction", request.Key)
		}
		done(out)
	}
}

// foundChange reports whether a leader has checked keys, and they were not quiet. A second hold
// does not show that: a scan with a limit needs one if a deletion has moved its last row.
func foundChange(r *kv.Request, out *kv.Response) bool {
	switch r.Verb {
	case kv.VerbNodeRead:
		for i := range r.Checks {
			if one, served := out.NodeRead(i); served && !one.Quiet {
				return true
			}
		}
	case kv.VerbRefresh:
		return out.Code == kv.CodeOK && !out.Quiet || out.Code == kv.CodeConflict ||
			out.Code == kv.CodeLocked
	}
	return false
}
