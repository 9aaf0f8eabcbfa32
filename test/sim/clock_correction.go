package sim

import (
	"math/rand/v2"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// lastingTTL is longer than a run, and shorter than a large correction.
	lastingTTL = 10 * time.Minute
	// maxTimeLead is how far the cluster time may be ahead of the true time. It follows steps of
	// under a second, which add up.
	maxTimeLead = 10 * time.Second
	// It may also gain 1/catchUpDivisor of the elapsed time, while it makes up a small skew.
	catchUpDivisor = 50
)

// corrector sets the wall clocks of all or most machines, as a time server does, and checks that no
// key expires early.
type corrector struct {
	sim    *Sim
	rand   *rand.Rand
	client *client
	keys   int // acknowledged keys with lastingTTL
}

func (s *Sim) beginCorrections() {
	if !s.options.Corrections {
		return
	}
	c := &corrector{
		sim: s, rand: stream(s.options.Seed, concernCorrection),
		client: newClient(s, len(s.clients)),
	}
	s.clients = append(s.clients, c.client)
	c.scheduleCorrection()
	c.useKeys()
}

func (c *corrector) scheduleCorrection() {
	s := c.sim
	s.loop.after(between(c.rand, 2*time.Second, 25*time.Second), func() {
		if !s.quiet {
			c.correct()
			c.scheduleCorrection()
		}
	})
}

func (c *corrector) correct() {
	s := c.sim
	by, event := between(c.rand, 2*lastingTTL, 24*time.Hour), "clocks_set_forward"
	if chance(c.rand, 0.3) {
		by = between(c.rand, 2*time.Second, time.Minute)
	}
	if chance(c.rand, 0.5) {
		by, event = -by, "clocks_set_back"
	}
	s.count(event)
	s.loop.tracef("clocks are set by %s", by)
	for _, n := range s.members(nil) {
		if chance(c.rand, 0.1) {
			continue
		}
		s.loop.after(between(c.rand, 0, 2*time.Second), func() { n.physical.step(by) })
	}
	if chance(c.rand, 0.25) {
		s.loop.after(between(c.rand, 0, 5*time.Second), c.restartAll)
	}
}

func (c *corrector) restartAll() {
	s := c.sim
	if s.quiet {
		return
	}
	s.count("restarts_after_corrections")
	for _, n := range s.members(nil) {
		if n.alive {
			s.loop.tracef("crash %s", n.id)
			n.crash()
			s.scheduleRestart(n)
		}
	}
}

// useKeys keeps writing new keys and reading earlier ones.
func (c *corrector) useKeys() {
	s := c.sim
	if s.quiet {
		return
	}
	for _, n := range s.machines {
		lead := time.Duration(n.physical.Wall()-epoch)*time.Millisecond - s.loop.now
		if n.alive && n.clock != nil && lead > maxTimeLead+s.loop.now/catchUpDivisor {
			s.fail("the cluster time of %s has gained %s, so keys expire early", n, lead)
		}
	}
	request := kv.Request{
		Verb: kv.VerbPut, Key: userKey("e/lasting/%d", c.keys), Lifetime: kv.For(lastingTTL),
	}
	if c.keys > 0 && chance(c.rand, 0.7) {
		request = kv.Request{Verb: kv.VerbGet, Key: userKey("e/lasting/%d", c.rand.IntN(c.keys))}
	}
	done := func(r *kv.Response) {
		switch {
		case r.Code == kv.CodeNotFound:
			s.fail("%q has expired early", request.Key)
		case r.Code == kv.CodeOK && request.Verb == kv.VerbPut:
			c.keys++
		case r.Code == kv.CodeOK:
			s.count("unexpired_reads")
		}
		s.loop.after(between(c.rand, 100, 800)*time.Millisecond, c.useKeys)
	}
	c.client.start(&core.Call{Request: request, Deadline: s.loop.now + expiryTimeout, Done: done})
}
