package latch

import "testing"

type grantRecorder struct{ granted bool }

func (h *grantRecorder) Granted() { h.granted = true }
func (h *grantRecorder) Aborted() {}

// A client releases its reservation after a response or a timeout. Its write may still be in
// flight, and requests queued earlier wait only for the reservation.
func TestReservationOutlastsItsWrite(t *testing.T) {
	t.Parallel()
	var l Latches
	var place, write, swap grantRecorder
	reservation := Hold{Keys: []string{"k"}, Exclusive: true, Ticket: 7, Reserves: true}
	l.Acquire(&reservation, &place)
	behind := Hold{Keys: []string{"k"}, Exclusive: true}
	l.Acquire(&behind, &swap)
	passes := Hold{Keys: []string{"k"}, Exclusive: true, Ticket: 7}
	if taken := l.Lock(&passes, &write); taken >= 0 || !write.granted || swap.granted {
		t.Fatalf("taken %d, granted: %v, %v, %v", taken, place, write, swap)
	}
	l.Release(&reservation)
	l.Resume()
	if swap.granted {
		t.Error("a compare-and-swap started while a write to its key was in flight")
	}
	l.Release(&passes)
	l.Resume()
	if !swap.granted || !reservation.Released() {
		t.Error("the compare-and-swap did not start after the write finished")
	}
}

// A write also needs a key that it has not reserved. It keeps its reservation's position there: it
// goes ahead of a later request, and is refused because of an earlier one that is still waiting.
func TestReservedWriteKeepsItsPositionOnOtherKeys(t *testing.T) {
	t.Parallel()
	for _, earlier := range []bool{false, true} {
		var l Latches
		var other, write grantRecorder
		blocker := Hold{Keys: []string{"i"}, Exclusive: true}
		l.Acquire(&blocker, new(grantRecorder))
		reservation := Hold{Keys: []string{"k"}, Exclusive: true, Ticket: 7, Reserves: true}
		waiting := Hold{Keys: []string{"i", "j"}, Exclusive: true}
		if earlier {
			l.Acquire(&waiting, &other)
		}
		if l.Acquire(&reservation, new(grantRecorder)); !earlier {
			l.Acquire(&waiting, &other)
		}
		passes := Hold{Keys: []string{"j", "k"}, Exclusive: true, Ticket: 7}
		if taken := l.Lock(&passes, &write); (taken == 0) != earlier || write.granted == earlier {
			t.Fatalf("earlier %v: refused at key %d, granted %v", earlier, taken, write)
		}
		l.Release(&blocker)
		if l.Resume(); other.granted != earlier {
			t.Errorf("earlier %v: the other request is granted: %v", earlier, other)
		}
	}
}
