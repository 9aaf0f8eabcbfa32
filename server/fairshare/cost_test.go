package fairshare

import (
	"strconv"
	"testing"
)

func TestADebtIsRepaidFromLaterRounds(t *testing.T) {
	withRig(t, func(r *rig) {
		r.expectTake(quiet, 1, 1)
		r.expectTake(busy, 1, 1)
		r.Charge(busy, 3*minQuantum)
		r.expectTake(quiet, 1, 1)
		r.send(r.t.Context(), busy, 0, 3)
		r.expectRound(slow)
		r.expectRound(slow)
		// Its requests are known to be costly, so they start one at a time.
		r.expectRound(slow, span(0, 1))
		r.expectRound(slow, span(1, 1))
	})
}

func TestADebtIsBounded(t *testing.T) {
	withRig(t, func(r *rig) {
		r.saturate()
		r.Charge(busy, 1<<30)
		r.send(r.t.Context(), busy, 0, 1)
		for range maxDebt / minQuantum {
			r.expectRound(slow)
		}
		r.expectRound(slow, span(0, 1))
	})
}

// Otherwise the quantum would grow until the debts delay nobody.
func TestRoundsThatRepayADebtDoNotEnlargeTheQuantum(t *testing.T) {
	withRig(t, func(r *rig) {
		r.saturate()
		r.Charge(busy, 10*minQuantum)
		r.send(r.t.Context(), busy, 0, 1)
		r.expectRound(slow)
		for range 8 {
			r.expectRound(idleRound)
		}
		if r.quantum != minQuantum {
			t.Errorf("the quantum is %d", r.quantum)
		}
	})
}

func TestATenantAloneHasNoDebtAndWholePages(t *testing.T) {
	withRig(t, func(r *rig) {
		r.expectTake(busy, 1, 1)
		r.Charge(busy, maxDebt)
		r.saturate()
		if got := r.PageBytes(busy, 4<<20); got != 4<<20 {
			t.Errorf("before any round was slow, a page has %d bytes", got)
		}
		r.send(r.t.Context(), busy, 0, 1)
		if r.round(slow); r.PageBytes(busy, 4<<20) != 4<<20 {
			t.Error("cheap requests have shortened the pages")
		}
		r.Charge(busy, 1)
		r.send(r.t.Context(), busy, 1, minQuantum)
		if r.round(slow); r.PageBytes(busy, 4<<20) != congestedPageBytes {
			t.Error("a congested node serves whole pages")
		}
		r.send(r.t.Context(), busy, 1+minQuantum, minQuantum)
		if r.round(activeFor); r.PageBytes(busy, 4<<20) != 4<<20 {
			t.Error("the tenant is alone, but its pages are short")
		}
	})
}

func TestAnIdleNodeSkipsTheRoundsThatOnlyRepayDebts(t *testing.T) {
	withRig(t, func(r *rig) {
		third := Tenant{Keyspace: "third"}
		r.saturate()
		r.Charge(busy, 10*minQuantum)
		r.Charge(third, 20*minQuantum)
		r.send(r.t.Context(), busy, 0, 1)
		r.send(r.t.Context(), third, 1, 1)
		r.expectRound(0, span(0, 1)) // the larger debt still waits for the smaller
		r.expectRound(slow)
		r.expectRound(0, span(1, 1))
	})
}

func TestALoneScanHasLongerPagesThanSeveral(t *testing.T) {
	for waiting, want := range map[int]int{1: lonePageBytes, 2: congestedPageBytes} {
		t.Run(strconv.Itoa(waiting), func(t *testing.T) {
			withRig(t, func(r *rig) {
				r.saturate()
				r.Charge(busy, 1)
				r.send(r.t.Context(), busy, 0, waiting)
				r.round(slow)
				r.expectPage(busy, want)
			})
		})
	}
}
