package sim

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/server/clocksync"
)

// slowAfter lets the cluster time slow down within a run.
const slowAfter = 3 * time.Second

// timePoll collects votes for a node's clocksync.Agreement over the simulated network.
type timePoll struct {
	n      *node
	nodes  int // number of polled peers, plus this node
	votes  map[*node]clocksync.Vote
	onVote func()
	closed bool
}

func (n *node) pollTime(onVote func()) *timePoll {
	members := n.sim.members(n)
	p := &timePoll{n: n, nodes: len(members) + 1, votes: map[*node]clocksync.Vote{}, onVote: onVote}
	for _, m := range members {
		p.query(m)
	}
	return p
}

// query requests a peer's time until the peer answers or the poll closes.
func (p *timePoll) query(m *node) {
	n := p.n
	if _, ok := p.votes[m]; ok || p.closed {
		return
	}
	sent := n.physical.Wall()
	n.sim.net.call(n, m, func(reply func(func())) {
		r := m.agreement.Time()
		reply(func() {
			late := n.physical.Wall()-sent > clocksync.QueryTimeout.Milliseconds()
			if !p.closed && !late {
				p.votes[m] = clocksync.NewVote(sent, n.physical.Wall(), r)
				p.onVote()
			}
		})
	})
	n.after(clocksync.RetryInterval, func() { p.query(m) })
}

// result returns the votes. Their order does not affect the agreement.
func (p *timePoll) result() []clocksync.Vote { return slices.Collect(maps.Values(p.votes)) }

// syncClock sets a restarted node's clock from its peers' votes, and then calls serve.
func (n *node) syncClock(serve func()) {
	var p *timePoll
	step := func(timedOut bool) {
		if p.closed || !n.agreement.Start(p.result(), p.nodes, timedOut) {
			return
		}
		p.closed = true
		if !n.agreement.Synchronized() {
			n.sim.count("clocks_unsynchronized")
		}
		serve()
	}
	p = n.pollTime(func() { step(false) })
	step(false)
	n.after(clocksync.StartTimeout, func() { step(true) })
}

// checkClock polls the clocks of a running node's peers whenever clocksync.Agreement reports that a
// poll is due. Unless Options.ClockPolls is set, it stops once the node is synchronized.
func (n *node) checkClock() {
	if n.agreement.Synchronized() && !n.sim.options.ClockPolls && !n.keepsPolling {
		return
	}
	if n.sim.options.Corrections {
		_ = n.agreement.SaveAnchor() // saving cannot fail here
	}
	if !n.agreement.PollDue() {
		n.after(clocksync.CheckInterval, n.checkClock)
		return
	}
	p := n.pollTime(func() {})
	n.after(clocksync.CheckInterval, func() {
		p.closed = true
		_ = n.agreement.Update(p.result(), p.nodes) // as above
		n.checkClock()
	})
}

// agreementClock wraps a node's clock to count and trace the adjustments made by
// clocksync.Agreement.
type agreementClock struct {
	*clock
	n *node
}

// Boot implements clocksync.Clock. The first machine reboots whenever its node restarts.
func (c agreementClock) Boot() (id string, uptime time.Duration) {
	if c.n == c.n.sim.machines[0] {
		return fmt.Sprint(c.n.incarnation), c.machine()
	}
	return "first", c.machine()
}

// Jumped implements clocksync.Clock.
func (agreementClock) Jumped() int64 { return 0 }

// Adopt implements clocksync.Clock.
func (c agreementClock) Adopt(step time.Duration) {
	if step.Abs() <= clocksync.Tolerance {
		c.n.sim.count("clocks_slowed")
		c.adopt(step)
		return
	}
	c.n.sim.count("clocks_adopted")
	c.n.sim.loop.tracef("%s adjusts its clock by %s to match its peers", c.n, step)
	c.adopt(step)
}

// members returns the machines other than n that have joined.
func (s *Sim) members(n *node) (all []*node) {
	for _, m := range s.machines {
		if m != n && m.id < provisional {
			all = append(all, m)
		}
	}
	return all
}
