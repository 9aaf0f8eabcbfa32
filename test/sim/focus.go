package sim

import (
	"bytes"
	"errors"
	"time"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Focus selects a short run that has only the transactors, and checks only their history. It is
// for reads that span ranges, and for additions (additions.go).
type Focus uint8

const (
	// NoFocus is a run with all workloads and all checks.
	NoFocus Focus = iota
	// FocusScenes plays a few operations at a time (scenes.go).
	FocusScenes
	// FocusPuts keeps readers and puts contending for the keys.
	FocusPuts
	// FocusTxns adds transactions to FocusPuts.
	FocusTxns
)

// deriveFocused computes the options of a focused run from its seed.
func deriveFocused(seed uint64) Options {
	switch r := stream(seed, concernFocus); {
	case chance(r, 0.7):
		return focused(seed, FocusScenes, false)
	default:
		return focused(seed, FocusPuts+Focus(r.IntN(2)), chance(r, 0.4))
	}
}

func focused(seed uint64, focus Focus, calm bool) Options {
	o, r := baseOptions(seed), stream(seed, concernFocus+1<<8)
	o.Focus, o.Calm, o.Nodes, o.Clients, o.Sessions = focus, calm, 5, 0, 0
	o.Duration, o.Expiry, o.MaxSplits = 4*time.Second, chance(r, 0.5), 16
	o.RangeSize, o.Placement.Replace, o.Placement.LoadSplitOps = 1<<30, false, -1
	o.Placement.MergeBelow, o.Placement.Replicas = 0, []int{3, 3, 3, 3, 5}[r.IntN(5)]
	o.Txns.Clients, o.Txns.Think = 6, between(r, 5, 60)*time.Millisecond
	if focus == FocusScenes {
		o.Duration, o.Expiry, o.Txns.Clients = 20*time.Second, true, sceneClients
		// Frames carry timestamps, so clocks differ most if there are few.
		o.Promise, o.SupportInterval = 900*time.Millisecond, 300*time.Millisecond
		o.FaultInterval *= 1 << r.IntN(4)
		o.ReadPauses, o.Txns.Deaths, o.Txns.Mishaps = o.ReadPauses/20, o.Txns.Deaths/4, 0
	}
	if o.Finalize /= 3; calm {
		o.Expiry, o.ReadPauses, o.Disk, o.Pieces = false, 0, 200*time.Microsecond, 0
		o.Txns.Deaths, o.Txns.Mishaps, o.Txns.Reservations, o.Finalize = 0, 0, false, 0
		if focus == FocusPuts { // a deadlock needs two holds and two puts at once
			o.Duration, o.Txns.Think = 2*time.Second, 2*time.Millisecond
		}
	} else if chance(r, 0.4) {
		o.Dormancy = withDormancy(o).Dormancy
	}
	return o
}

// runFocused runs all phases after the cluster has assembled.
func (s *Sim) runFocused() {
	drawn := s.net.profile
	s.net.profile = profile{min: 100 * time.Microsecond, max: time.Millisecond}
	s.spreadKeys()
	s.adding.connect()
	if s.options.Calm {
		s.clientLoss = 0
		for _, t := range s.transactors {
			if s.options.Focus == FocusPuts { // holds then reach the leaders in different orders
				t.c.far = 4 * time.Millisecond
			}
		}
		s.holds.on, s.holds.elections = true, s.counters["elections"]
	} else {
		s.net.profile = drawn
		if s.options.Focus == FocusScenes || s.options.Additions { // more calls fit into the run
			s.net.profile.max, s.clientLoss = min(drawn.max, 3*time.Millisecond), s.clientLoss/4
		}
		s.nemesis()
		s.injector.begin()
		s.admins.begin()
		s.dormancy.on = s.hasLimits()
	}
	if s.options.Focus == FocusScenes {
		(&scenes{sim: s, rand: stream(s.options.Seed, concernFocus+2<<8)}).next()
	} else {
		s.work()
	}
	s.adding.begin()
	s.watch()
	if s.wait(s.options.Duration); s.err != nil {
		return
	}
	s.quiet, s.holds.on = true, false
	if s.heal(); !s.awaitTransactions() || !s.adding.finish() {
		return
	}
	if err := errors.Join(s.txnHistory.check(), s.backups.check()); err != nil {
		s.fail("%v", err)
	}
}

// awaitTransactions waits until no call of a transactor is open, and no lock is left.
func (s *Sim) awaitTransactions() bool {
	for end := s.loop.now + convergeTimeout; s.err == nil; {
		if s.wait(500 * time.Millisecond); !s.transacting() && s.leftovers() == nil {
			break
		} else if s.loop.now > end {
			s.fail("calls or locks remain after healing: %v\n%s", s.leftovers(), s.describe())
		}
	}
	return s.err == nil
}

// spreadKeys gives most transaction keys a range of their own, and scatters those.
func (s *Sim) spreadKeys() {
	for _, name := range txnKeys()[1:] {
		key := userKey("%s", name)
		if chance(s.nemesisRand, 0.2) {
			continue
		}
		for try := 0; try < 20 && !s.isBoundary(key); try++ {
			s.splitAt(key)
			s.wait(50 * time.Millisecond)
		}
	}
	s.wait(time.Second)                                      // for the range reports
	if n := s.admins.driver(); n != nil && !s.options.Calm { // a scatter outlasts a pause
		n.run(func() {
			s.admins.operate(n, "scatters", &adminpb.OperateRequest{
				What: &adminpb.OperateRequest_Scatter{Scatter: &adminpb.Scatter{
					Start: []byte{kv.UserPrefix}, End: userEnd(),
				}},
			})
		})
	}
	s.wait(3 * time.Second)
	if n := s.admins.driver(); n != nil && s.options.Calm {
		n.run(func() { s.admins.pause(n, true, func() {}) })
		s.wait(3 * time.Second) // for the operators that have begun
	}
}

func (s *Sim) isBoundary(key []byte) bool {
	for _, d := range s.checker.tiles.list {
		if bytes.Equal(d.Start, key) {
			return true
		}
	}
	return false
}

// contend runs an operation of FocusPuts or FocusTxns.
func (t *transactor) contend() {
	switch p := t.rand.IntN(100); {
	case p < 25 && t.s.options.Focus == FocusTxns:
		t.transact(t.plan())
	case p < 55:
		t.put(t.key(), chance(t.rand, 0.1))
	case p < 60:
		t.get(t.key())
	case p < 90:
		t.readStrictly(t.someKeys())
	default:
		t.view(t.someKeys())
	}
}
