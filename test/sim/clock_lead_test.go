package sim

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/clocksync"
)

// A crash moves all clocks ahead by up to a window. They must then wait for the wall clocks,
// whatever clients do, or the leads of several crashes would add up.
func TestClocksReturnToWallTimeAfterACrash(t *testing.T) {
	testScenario(t, 3, func(s *Sim) {
		s.splitUp()
		s.machines[2].crash()
		s.restart(s.machines[2])
		// The reader is idle for so long that its highest stamp is always old.
		reader := newClient(s, len(s.clients))
		s.clients = append(s.clients, reader)
		for range clocksync.BoundWindow/time.Second + 2 {
			key := userKey("a")
			reader.start(&core.Call{Done: func(*kv.Response) {}, Request: kv.Request{
				Verb: kv.VerbNodeRead, Key: key, Checks: []kv.Check{{Key: key}, {Key: userKey("z")}},
			}})
			s.wait(time.Second)
		}
		c := s.checker.lease
		if lead := c.stamp.Wall() - c.highest; lead > (futureReads + clockSlack).Milliseconds() {
			s.fail("the clocks are still %d ms ahead", lead)
		}
	})
}
