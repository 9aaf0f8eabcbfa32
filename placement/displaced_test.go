package placement

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// labWithoutN3 returns a lab whose ranges are on n1 to n3. n3 has been silent for a while, and n4 has
// joined at the given address.
func labWithoutN3(t *testing.T, address string, silence time.Duration) *lab {
	l := newLab(t, 1, 3)
	l.addMany(12, 3, func(int) load { return load{bytes: 64 * mib} })
	l.join(nil).desc.Address = address
	for end := l.c.now + silence; l.c.now < end; {
		l.c.advanceTo(l.c.now + labTick)
		for _, id := range []ids.NodeID{1, 2, 4} {
			l.heartbeat(l.c.nodes[id])
		}
		l.c.sweepSome()
	}
	return l
}

func TestARangeThatAwaitsRepairIsNotRebalanced(t *testing.T) {
	t.Parallel()
	for address, silence := range map[string]time.Duration{"a:4": time.Minute, "a:3": time.Second} {
		ops, _ := labWithoutN3(t, address, silence).c.schedule(budget{moves: 8, limit: 8})
		if len(ops) > 0 {
			t.Errorf("with n4 at %s: %v", address, ops[0])
		}
	}
}

func TestANodeWhoseAddressIsTakenIsReplacedAtOnce(t *testing.T) {
	t.Parallel()
	for address, want := range map[string]bool{"a:3": true, "a:4": false} {
		l := labWithoutN3(t, address, time.Minute)
		if op := check(l.c, l.c.dir.byID[2]).op; (op != nil) != want {
			t.Errorf("with n4 at %s, the repair is %v", address, op)
		}
		l.heartbeat(l.c.nodes[3])
		if op := check(l.c, l.c.dir.byID[2]).op; op != nil {
			t.Errorf("n3 has returned, but the repair is %v", op)
		}
	}
}
