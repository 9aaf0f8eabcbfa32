package membudget

import (
	"testing"
	"testing/synctest"
)

func TestOneUserCannotTakeAllMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, stage := range []Stage{Call, Reply, Native, Write} {
			b := New(64 * mib)
			var claims []*Claim
			fillAs := func(user string) (sum int) {
				for {
					conn := b.ConnAt(nil)
					conn.SetUser(user)
					claims = append(claims, conn.Claim(stage))
					if claims[len(claims)-1].TryGrow(mib) != nil {
						return sum
					}
					sum += mib
				}
			}
			alone := fill(New(64*mib), stage, mib)
			if busy, other := fillAs("busy"), fillAs("other"); busy != alone || other != 4*mib {
				t.Errorf("stage %d: the users got %d and %d MiB, and an anonymous one %d", stage, busy/mib, other/mib, alone/mib)
			}
			for _, c := range claims {
				c.Release()
			}
			if b.borrowed != 0 || b.users.Total() != 0 {
				t.Errorf("stage %d: %d are still borrowed, and %d counted", stage, b.borrowed, b.users.Total())
			}
		}
	})
}

func TestOneUserCannotTakeAllWatches(t *testing.T) {
	for _, essential := range []bool{false, true} {
		b := New(64 * mib)
		admitted := func(user string, essential bool) (n int) {
			for cost := (WatchCost{Bytes: mib, Essential: essential, User: user}); ; n++ {
				if _, err := b.ConnAt(nil).AdmitWatch(cost); err != nil {
					return n
				}
			}
		}
		admitted("busy", essential)
		if other := admitted("other", false); other == 0 || admitted("busy", essential) > 0 {
			t.Errorf("essential=%v: another user got %d watches", essential, other)
		}
	}
}
