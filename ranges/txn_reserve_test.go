package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A dead client may have many reservations on a key. They all end when the first one times out, so
// other clients wait for one timeout in total.
func TestDeadClientsReservationsExpireTogether(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	const dead, other = 1 << 40, 2 << 40
	reserve := func(ticket uint64) *call {
		return l.start(&kv.Request{Verb: kv.VerbReserve, Key: key("k"), Ticket: ticket})
	}
	var places []*call
	for i := range uint64(20) {
		places = append(places, reserve(dead+i))
	}
	lives := reserve(other)
	put := l.start(&kv.Request{Verb: kv.VerbPut, Key: key("k"), Value: []byte("v")})
	w.runUntilIdle()
	if places[0].resp == nil || places[1].resp != nil || put.resp != nil {
		t.Fatal("setup failed: the reservation is not exclusive")
	}
	seconds := 0
	for lives.resp == nil && seconds < 20 {
		seconds++
		w.wall += 1001
		l.table.CheckTransactions()
		w.runUntilIdle()
	}
	if seconds > 2 || put.resp != nil {
		t.Errorf("the next client got its reservation after %d s; the put queued behind it: %v", seconds, put.resp)
	}
	l.start(&kv.Request{
		Verb: kv.VerbReserve, Key: key("k"), Ticket: other, Flags: kv.FlagDone,
	})
	w.runUntilIdle()
	wantCode(t, put.resp, kv.CodeOK)
}

// A client that retries after a long wait keeps a single position in the queue.
func TestRetriedReservationQueuesOnce(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	reserve := func(ticket uint64) *call {
		return l.start(&kv.Request{Verb: kv.VerbReserve, Key: key("k"), Ticket: ticket})
	}
	done := func(ticket uint64) {
		l.start(&kv.Request{Verb: kv.VerbReserve, Key: key("k"), Ticket: ticket, Flags: kv.FlagDone})
		w.runUntilIdle()
	}
	first, one, again := reserve(1<<40), reserve(2<<40), reserve(2<<40)
	last := reserve(3 << 40)
	w.runUntilIdle()
	if first.count != 1 || one.count != 1 || one.resp.Code == kv.CodeOK || again.count != 0 {
		t.Fatalf("answered: %v, %v, %v", first.resp, one.resp, again.resp)
	}
	done(1 << 40)
	late := reserve(2 << 40)
	w.runUntilIdle()
	wantCode(t, again.resp, kv.CodeOK)
	wantCode(t, late.resp, kv.CodeOK)
	done(2 << 40)
	if last.count != 1 {
		t.Error("the next request is still waiting after the reservation was released")
	}
}

// A transaction's Sequence call relies on this: the reservation may be its own.
func TestAnIncrementWithATicketDoesNotQueueBehindAReservation(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	held := l.start(&kv.Request{
		Verb: kv.VerbReserve, Key: key("a"), Ticket: 1 << 40,
		Checks: []kv.Check{{Key: key("a"), End: key("z")}},
	})
	w.runUntilIdle()
	wantCode(t, held.resp, kv.CodeOK)
	add := func(ticket uint64) *call {
		return l.start(&kv.Request{Verb: kv.VerbAdd, Key: key("k"), Value: []byte("1"), Ticket: ticket})
	}
	ticketed, plain := add(1<<40+1), add(0)
	w.runUntilIdle()
	wantCode(t, ticketed.resp, kv.CodeLocked)
	if plain.resp != nil {
		t.Errorf("an increment without a ticket did not wait: %v", plain.resp)
	}
}
