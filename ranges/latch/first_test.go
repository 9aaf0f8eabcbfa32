package latch

import (
	"math/rand/v2"
	"testing"
)

// turn is a transaction that reserves a span, then writes a span that may be wider.
type turn struct {
	place, write     Hold
	reserved, writes bool // whether each hold has been granted
	begun            bool // whether the write has started
}

type reservationOf struct{ t *turn }

func (p reservationOf) Granted() { p.t.reserved = true }
func (p reservationOf) Aborted() {}

type writeOf struct{ t *turn }

func (w writeOf) Granted() { w.t.writes = true }
func (w writeOf) Aborted() {}

// Transactions never deadlock, whatever they reserve and then write, including keys outside their
// reservation.
func TestReservationsNeverDeadlock(t *testing.T) {
	t.Parallel()
	for seed := range uint64(500) {
		r := rand.New(rand.NewPCG(seed, 3))
		var l Latches
		span := func(h *Hold) {
			from := r.IntN(8)
			s := Span{string(rune('a' + from)), string(rune('b' + from + r.IntN(4)))}
			switch h.Exclusive = true; r.IntN(4) {
			case 0:
				h.Start, h.End = s.Start, s.End
			case 1:
				h.Keys = []string{s.Start, s.End}
			case 2:
				h.Reads = []Span{s}
			default:
				h.Keys, h.Reads = []string{s.End}, []Span{{Start: s.Start}, s}
			}
		}
		var open []*turn
		begun, ended := 0, 0
		for idle := 0; idle < 3000; idle++ {
			if begun < 30 && r.IntN(2) == 0 {
				begun++
				x := &turn{}
				span(&x.place)
				span(&x.write)
				x.place.Ticket, x.place.Reserves, x.write.Ticket = uint64(begun), true, uint64(begun)
				open = append(open, x)
				l.Acquire(&x.place, reservationOf{x})
				idle = 0
			}
			if len(open) == 0 {
				continue
			}
			i := r.IntN(len(open))
			switch x := open[i]; {
			case x.writes:
				l.Release(&x.write)
				l.Release(&x.place)
				open = append(open[:i], open[i+1:]...)
				ended, idle = ended+1, 0
			case x.reserved && !x.begun:
				x.begun, idle = true, 0
				if l.Lock(&x.write, writeOf{x}) >= 0 {
					l.Release(&x.place)
					l.Acquire(&x.write, writeOf{x})
				}
			}
			l.Resume()
			for j, a := range open {
				for _, b := range open[:j] {
					if a.writes && b.writes && conflict(&a.write, &b.write) {
						t.Fatalf("seed %d: %+v and %+v are both granted", seed, a.write, b.write)
					}
				}
			}
		}
		if ended != begun || !l.Idle() {
			t.Fatalf("seed %d: %d of %d transactions finished", seed, ended, begun)
		}
	}
}
