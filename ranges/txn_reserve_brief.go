package ranges

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A brief reservation (kv.FlagBrief) holds writers back while a read-only transaction verifies its
// snapshot, which takes two round trips. It is the only kind that a user without write permission
// gets, so the node limits it whatever the client does.

const (
	// briefTimeout counts from the arrival of the request, because writers also queue behind a
	// reservation that is still waiting. So a writer waits this long for any number of them, plus
	// the interval of Table.TendTransactions.
	briefTimeout = 100 * time.Millisecond
	// briefCooldown is how long a range refuses them after a granted one has timed out.
	briefCooldown = time.Second
)

func (v *reservation) brief() bool { return v.req.Flags&kv.FlagBrief != 0 }

// briefRefused makes the client go on without a reservation.
func briefRefused() *kv.Response {
	return &kv.Response{Code: kv.CodeLocked, Message: "writers have priority over this reservation"}
}

func (v *reservation) cancelBrief() {
	v.release(&v.r.latches)
	v.answer(briefRefused())
}

// expireBrief ends the brief reservations that have timed out.
func (r *Replica) expireBrief(now time.Duration) {
	for _, v := range r.txns.reserved {
		if !v.brief() || v.ended() || now-v.came <= briefTimeout {
			continue
		}
		if v.since != 0 {
			r.txns.briefAfter = now + briefCooldown
		}
		v.cancelBrief()
	}
}

// preemptBrief ends other transactions' brief reservations when a step of a slow commit arrives. A
// reservation would refuse the step, and the whole commit would have to start again.
func (w *write) preemptBrief() {
	r := w.r
	if len(r.txns.reserved) == 0 ||
		!r.table.beats.alive(txnOf(w.req.Identity), r.table.cfg.Physical.Monotonic()) {
		return
	}
	for _, v := range r.txns.reserved {
		if v.brief() && v.req.Ticket != w.req.Ticket {
			v.cancelBrief()
		}
	}
}
