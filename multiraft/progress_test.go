package multiraft

import (
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Raft marks all followers as inactive once per election timeout. On a long link, no response
// corrects that within the same tick.
func TestAFollowerThatRespondsLateIsActiveAtEveryTick(t *testing.T) {
	t.Parallel()
	for phase := range electionTicks {
		c := newCluster(t, 3, nil)
		c.bootstrap(7, 1, 2, 3)
		m := c.elect(7, 1)
		c.tick(phase)

		c.drop = func(from, _ ids.NodeID, _ *Message) bool { return from == 3 }
		for tick := range heartbeatTicks {
			if c.tick(1); !slices.Contains(m.active(), 3) {
				t.Errorf("phase %d: inactive after %d ticks without a response", phase, tick+1)
			}
		}
		if c.tick(electionTicks - heartbeatTicks); slices.Contains(m.active(), 3) {
			t.Errorf("phase %d: active after an election timeout without a response", phase)
		}
	}
}
