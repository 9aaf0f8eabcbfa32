package dormant

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

type stoppedClock struct{}

func (stoppedClock) Wall() int64              { return 1 }
func (stoppedClock) Monotonic() time.Duration { return 0 }

// network connects the sets of nodes 1 to 3. Requests and replies wait in a queue.
type network struct {
	sets  [4]*Set
	down  [4]bool
	queue []func()
}

func newNetwork() *network {
	w := &network{}
	for n := ids.NodeID(1); n <= 3; n++ {
		clock := hlc.NewHybrid(stoppedClock{}, 1, time.Hour)
		clock.SetBound(hlc.New(1000, 0))
		w.sets[n] = NewSet(Config{
			Self: n, Incarnation: 1, Clock: clock, Compare: w.compare,
			Live: func(ids.NodeID) bool { return true }, Want: func(ids.NodeID, int) {},
		})
	}
	return w
}

func (w *network) compare(
	to ids.NodeID, r *metapb.CompareMarksRequest, done func(*metapb.CompareMarksReply, error),
) {
	w.queue = append(w.queue, func() {
		if w.down[to] {
			done(nil, errors.New("timed out"))
			return
		}
		reply, err := w.sets[to].Answer(r)
		w.queue = append(w.queue, func() { done(reply, err) })
	})
}

func (w *network) deliver(i int) {
	f := w.queue[i]
	w.queue = slices.Delete(w.queue, i, i+1)
	f()
}

func (w *network) drain() {
	for len(w.queue) > 0 {
		w.deliver(0)
	}
}

// markOf returns a mark for the keys from 2*id to 2*id+1.
func markOf(id ids.RangeID, term ids.Term) Mark {
	c := example()
	c.Term, c.GCDue, c.ExpiryDue = term, 100-int64(id), 0
	d := c.Descriptor
	d.RangeId, d.Start, d.End = uint64(id), []byte{byte(2 * id)}, []byte{byte(2*id + 1)}
	return c.Encode()
}

// sleep gives all nodes a new mark.
func (w *network) sleep(id ids.RangeID, term ids.Term) {
	for n := 1; n <= 3; n++ {
		w.load(n, id)
		w.sets[n].Add(markOf(id, term))
	}
}

func (w *network) load(n int, id ids.RangeID) {
	if e := w.sets[n].Get(id); e != nil {
		notify, _ := w.sets[n].Remove(e)
		notify()
	}
}

// lapse restarts n2 or n3, or overflows its log of loads.
func (w *network) lapse(n int, restart bool) {
	if s := w.sets[n]; restart {
		s.cfg.Incarnation, s.loads = s.cfg.Incarnation+1, loadLog{}
	} else {
		for range maxLoadLog + 1 {
			s.loads.add(99)
		}
	}
}

func TestASetFindsMarksByKeyAndDueTime(t *testing.T) {
	w := newNetwork()
	for _, s := range w.sets[1:] {
		s.Fill([]Mark{markOf(2, 1), markOf(1, 1)})
	}
	s := w.sets[1]
	a, b := s.Get(1), s.Get(2)
	for key, want := range [][2]*Entry{{}, {}, {a, nil}, {nil, a}, {b, nil}, {nil, b}, {}} {
		if got := [2]*Entry{s.Find([]byte{byte(key)}, false), s.Find([]byte{byte(key)}, true)}; got != want {
			t.Errorf("at and before key %d are %v", key, got)
		}
	}
	if !slices.Equal(s.Within([]byte{2, 0}, []byte{4}, -1), []*Entry{a}) ||
		!slices.Equal(s.Due(DueGC, 99, 9), []*Entry{b, a}) || len(s.Due(DueExpiry, 999, 9)) > 0 {
		t.Error("wrong marks within a span, or due")
	}
	for rank, s := range w.sets[1:] { // the last leader goes first
		at := int64(98 + rank*backupMillis)
		if len(s.Due(DueGC, at-1, 9)) != 0 || len(s.Due(DueGC, at, 9)) != 1 {
			t.Errorf("the first mark of %v is not due at %d", s.cfg.Self, at)
		}
	}
	if w.load(1, 2); s.Has(b) || !slices.Equal(s.Due(DueGC, 99, 9), []*Entry{a}) {
		t.Error("a loaded replica is still due")
	}
}

func TestALapsedAgreementIsComparedAgainInsteadOfDisputed(t *testing.T) {
	w := newNetwork()
	w.sleep(1, 1)
	s := w.sets[1]
	for round := range 3 {
		var got []Outcome
		s.Confirm([]*Entry{s.Get(1)}, s.cfg.Clock.NowOrLast(), func(all []Outcome) { got = all })
		if w.drain(); !slices.Equal(got, []Outcome{Confirmed}) {
			t.Fatalf("round %d: %v", round, got)
		}
		w.lapse(2, round == 0)
		w.lapse(3, round == 0)
	}
}

func TestAFollowerThatStartsWithAFailingPeerEnds(t *testing.T) {
	w := newNetwork()
	w.sleep(1, 1)
	s, ended := w.sets[1], false
	s.Follow([]*Entry{s.Get(1)}, s.cfg.Clock.NowOrLast(), func(*Follower) {},
		func(*Entry, Outcome) { ended = true })
	w.deliver(0)
	w.deliver(1) // n2 has agreed, and then fails
	s.peer(2).failing, s.peer(3).failing, w.down[2], w.down[3] = true, true, true, true
	w.drain()
	s.Advance()
	if w.drain(); !ended {
		t.Fatal("the follower neither advances nor ends")
	}
}

func TestOnlyRecentAgreementsOfAllVotersSpareAFollowerItsRoundTrip(t *testing.T) {
	for name, tc := range map[string]struct {
		meanwhile func(*network)
		atOnce    bool
	}{
		"nothing happens": {func(*network) {}, true},
		"a new mark":      {func(w *network) { w.sleep(1, 2) }, false},
		"a voter loads":   {func(w *network) { w.load(2, 1); w.sets[1].Advance() }, false},
		"a voter lapses":  {func(w *network) { w.lapse(2, true); w.sets[1].Advance() }, false},
		"a voter fails":   {func(w *network) { w.down[2] = true; w.sets[1].Advance() }, false},
	} {
		for _, age := range []int64{0, recentMillis + 1} {
			w := newNetwork()
			w.sleep(1, 1)
			w.sleep(2, 1)
			s, started := w.sets[1], false
			follow := func(id ids.RangeID, ts hlc.Timestamp) {
				s.Follow([]*Entry{s.Get(id)}, ts, func(*Follower) { started = true },
					func(*Entry, Outcome) {})
			}
			follow(1, s.cfg.Clock.NowOrLast())
			follow(2, s.cfg.Clock.NowOrLast()) // it keeps the polls going
			w.drain()
			tc.meanwhile(w)
			w.drain()
			started = false
			follow(1, hlc.New(1+age, 0))
			if want := tc.atOnce && age == 0; started != want || (len(w.queue) == 0) != want {
				t.Errorf("%s, after %d ms: started %v, with %d requests", name, age, started, len(w.queue))
			}
		}
	}
}

// n2 and n3 can elect a leader without n1, and that leader writes above the clock of each. So
// once both have dropped a mark, n1 must not confirm it above the later of their clocks.
func TestAMarkIsNeverConfirmedAfterAMajorityHasDroppedIt(t *testing.T) {
	for seed := range uint64(20) {
		w, rng := newNetwork(), rand.New(rand.NewPCG(seed, 1))
		s, open, confirmed := w.sets[1], 0, 0
		dropped, followers := map[Mark][]hlc.Timestamp{}, map[*Follower]Mark{}
		check := func(m Mark, at hlc.Timestamp) {
			if clocks := dropped[m]; len(clocks) == 2 && at > slices.Max(clocks) {
				t.Fatalf("seed %d: %+v is confirmed at %d, but was dropped at %v", seed, m.Header(), at, clocks)
			}
		}
		for step := range 2000 {
			id, n, now := ids.RangeID(1+rng.IntN(3)), 2+rng.IntN(2), s.cfg.Clock.NowOrLast()
			switch e, event := s.Get(id), rng.IntN(40); {
			case e == nil || event == 0:
				w.sleep(id, ids.Term(step+1))
			case event == 1 && w.sets[n].Get(id) != nil:
				w.load(n, id)
				dropped[e.Mark] = append(dropped[e.Mark], w.sets[n].cfg.Clock.Peek())
			case event == 2:
				w.lapse(n, step%16 != 0)
			case event == 3:
				w.down[n] = rng.IntN(3) == 0
			case event < 8:
				open++
				s.Confirm([]*Entry{e}, now, func(all []Outcome) {
					if open--; all[0] == Confirmed {
						confirmed++
						check(e.Mark, now)
					}
				})
			case event == 8:
				s.Follow([]*Entry{e}, now, func(f *Follower) { followers[f] = e.Mark },
					func(*Entry, Outcome) {})
			case event < 12:
				s.Advance()
			case len(w.queue) > 0:
				w.deliver(rng.IntN(len(w.queue)))
			}
			for f, m := range followers {
				check(m, f.Position(now))
			}
		}
		if w.drain(); open != 0 || confirmed == 0 {
			t.Fatalf("seed %d: %d confirmations have not ended, and %d have succeeded", seed, open, confirmed)
		}
	}
}

func TestDueMarksWithoutAQuorumHideNoOthers(t *testing.T) {
	s := NewSet(Config{
		Self: 1, Live: func(n ids.NodeID) bool { return n < 8 }, Want: func(ids.NodeID, int) {},
	})
	for i, peer := range []uint64{8, 8, 2} {
		d := &metapb.RangeDescriptor{
			RangeId: uint64(i + 1), Start: []byte{byte(i)}, End: []byte{byte(i + 1)},
			Replicas: []*metapb.Replica{{NodeId: 1}, {NodeId: peer}, {NodeId: 9}},
		}
		h := Header{Leader: 1, GCDue: int64(i + 1)}
		s.Add((&Contents{Header: h, Descriptor: d, Stats: &metapb.RangeStats{}}).Encode())
	}
	if due := s.Due(DueGC, 99, 2); !slices.Equal(due, []*Entry{s.Get(3)}) {
		t.Errorf("%d marks are due", len(due))
	}
}
