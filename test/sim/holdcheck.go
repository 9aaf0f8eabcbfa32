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
	seen      map[holdID]bool
}

type holdID struct {
	ticket uint64
	key    string
}

// observe wraps a request's callback at the serving node.
func (c *holdChecker) observe(n *node, r *kv.Request, done func(*kv.Response)) func(*kv.Response) {
	s, arrived, verb, hold := c.sim, c.sim.loop.now, r.Verb, r.IsHold()
	id := holdID{r.Ticket, string(r.Key)}
	if hold {
		s.count("holds")
	}
	if !c.on {
		return done
	}
	return func(out *kv.Response) {
		switch waited := s.loop.now - arrived; {
		case s.counters["elections"] != c.elections: // a new leader has no holds
		case waited >= holdStuckAfter:
			s.fail("a %s of %q has waited on %s for %s", verb, id.key, n, waited)
		case !hold || out.Code != kv.CodeOK || s.options.Focus != FocusPuts:
		case c.seen[id]:
			s.fail("a held round on %q has failed without a fault or a transaction", id.key)
		default:
			c.seen[id] = true
		}
		done(out)
	}
}
