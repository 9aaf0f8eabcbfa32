package multiraft

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
)

// leaseChaos injects seeded faults into nodes that support one another. A range must never have two
// leaseholders, or one that lacks an entry that a leader has applied. Once the faults end, every
// range must quiesce on its own, with no election state left.
type leaseChaos struct {
	*leases
	seed    uint64
	began   time.Duration
	rng     *rand.Rand
	fault   string // most recent
	ranges  []ids.RangeID
	voters  map[ids.RangeID][]uint64 // at the start, and again at the end
	deaf    map[link]bool            // support requests are lost
	mute    map[link]bool            // messages are lost
	slow    []link                   // grants come late
	late    []lateGrant
	parked  map[*machine]bool
	writes  int
	written map[ids.RangeID]ids.Index  // highest index that a leader applied
	holder  map[ids.RangeID]ids.NodeID // most recent
	moves   int                        // how often the lease moved to another node
}

// link is one direction between two nodes.
type link struct{ from, to ids.NodeID }

// lateGrant is a grant that is still in flight.
type lateGrant struct {
	link
	grant     nodelease.Grant
	requester *nodelease.Table // table of the incarnation that sent the request
	arrives   time.Duration
}

func newLeaseChaos(t *testing.T, seed uint64) *leaseChaos {
	rng := rand.New(rand.NewPCG(seed, 1))
	nodes := 3 + rng.IntN(3)
	crowd := func(cfg *Config) { cfg.CrowdedGroups = int(cfg.Node % 2) } // 0 selects the default
	c := &leaseChaos{
		leases: newLeases(t, nodes, crowd), seed: seed, rng: rng,
		ranges: []ids.RangeID{1, 2, 3, 4, 5, 6}, voters: map[ids.RangeID][]uint64{},
		deaf: map[link]bool{}, mute: map[link]bool{}, parked: map[*machine]bool{},
		written: map[ids.RangeID]ids.Index{}, holder: map[ids.RangeID]ids.NodeID{},
	}
	c.began, c.mayLag = c.now, seed%2 == 0
	c.cut = func(from, to ids.NodeID) bool { return c.deaf[link{from, to}] }
	c.drop = func(from, to ids.NodeID, _ *Message) bool { return c.mute[link{from, to}] }
	for _, r := range c.ranges {
		voters := 3
		if nodes == 5 && rng.IntN(2) == 0 {
			voters = 5
		}
		for _, i := range rng.Perm(nodes)[:voters] {
			c.voters[r] = append(c.voters[r], uint64(i+1))
		}
		c.bootstrap(r, c.voters[r]...)
	}
	return c
}

func (c *leaseChaos) fatalf(format string, args ...any) {
	c.t.Helper()
	c.t.Fatalf("seed %d after %v, last fault %q: %s",
		c.seed, c.now-c.began, c.fault, fmt.Sprintf(format, args...))
}

// leaseFault is a fault to inject, chosen with probability proportional to its weight.
type leaseFault struct {
	name   string
	weight int
	strike func(*leaseChaos)
}

func leaseFaults() []leaseFault {
	return []leaseFault{
		{"support lost one way", 3, func(c *leaseChaos) { c.deaf[c.anyLink()] = true }},
		{"messages lost one way", 3, func(c *leaseChaos) { c.mute[c.anyLink()] = true }},
		{"two nodes partitioned", 3, (*leaseChaos).partition},
		{"grants delayed", 9, (*leaseChaos).delayGrants},
		{"links repaired", 12, (*leaseChaos).repair},
		{"node falsely reported dead", 3, (*leaseChaos).reportFalseDeath},
		{"crash or restart", 9, (*leaseChaos).crashOrRestart},
		{"replica halted", 1, (*leaseChaos).halt},
		{"applies parked", 3, (*leaseChaos).park},
		{"applies resumed", 6, (*leaseChaos).resume},
		{"election prioritized", 3, (*leaseChaos).prioritize},
		{"transfer", 12, (*leaseChaos).transfer},
		{"voter removed or added", 3, (*leaseChaos).changeVoter},
		{"write", 12, (*leaseChaos).write},
	}
}

func (c *leaseChaos) injectFault(faults []leaseFault) {
	total := 0
	for _, f := range faults {
		total += f.weight
	}
	at := c.rng.IntN(total)
	for _, f := range faults {
		if at -= f.weight; at < 0 {
			c.fault = f.name
			f.strike(c)
			return
		}
	}
}

func (c *leaseChaos) anyNode() *node        { return c.nodes[c.order[c.rng.IntN(len(c.order))]] }
func (c *leaseChaos) anyLink() link         { return link{c.anyNode().id, c.anyNode().id} }
func (c *leaseChaos) anyRange() ids.RangeID { return c.ranges[c.rng.IntN(len(c.ranges))] }

// replicas returns the replicas of a range whose nodes are up.
func (c *leaseChaos) replicas(r ids.RangeID) (all []*machine) {
	for _, id := range c.order {
		if m := c.nodes[id].machines[r]; m != nil && !c.nodes[id].down {
			all = append(all, m)
		}
	}
	return all
}

// leaders returns the replicas that consider themselves leader of a range.
func (c *leaseChaos) leaders(r ids.RangeID) (all []*machine) {
	for _, m := range c.replicas(r) {
		if m.status().IsLeader {
			all = append(all, m)
		}
	}
	return all
}

// anyReplica returns a random replica, or nil if the chosen one does not exist.
func (c *leaseChaos) anyReplica() *machine {
	if n := c.anyNode(); !n.down {
		return n.machines[c.anyRange()]
	}
	return nil
}

// partition drops all messages between two nodes, and the support requests of one of them.
func (c *leaseChaos) partition() {
	l := c.anyLink()
	c.deaf[l], c.mute[l], c.mute[link{l.to, l.from}] = true, true, true
}

func (c *leaseChaos) delayGrants() {
	l := c.anyLink()
	c.deaf[l] = true // no grant arrives in time
	c.slow = append(c.slow, l)
}

func (c *leaseChaos) repair() {
	clear(c.deaf)
	clear(c.mute)
	c.slow = nil
}

func (c *leaseChaos) reportFalseDeath() {
	if n := c.anyNode(); !n.down {
		n.host.Unreachable(c.anyNode().id)
	}
}

func (c *leaseChaos) crashOrRestart() {
	if n := c.anyNode(); n.down {
		n.restart()
	} else if c.rng.IntN(2) == 0 {
		n.crash()
	}
}

func (c *leaseChaos) halt() {
	if m := c.anyReplica(); m != nil {
		m.do(func() { m.g.halt("chaos", errors.New("an entry that nobody can apply")) })
	}
}

func (c *leaseChaos) park() {
	if m := c.anyReplica(); m != nil {
		c.parked[m] = true
		m.notYet = func(string) bool { return c.parked[m] }
	}
}

func (c *leaseChaos) resume() {
	clear(c.parked)
	for _, r := range c.ranges {
		for _, m := range c.replicas(r) {
			m.g.ResumeApply()
		}
	}
}

func (c *leaseChaos) prioritize() {
	if m := c.anyReplica(); m != nil {
		m.g.PrioritizeElection()
	}
}

func (c *leaseChaos) transfer() {
	for _, m := range c.leaders(c.anyRange()) {
		to := ids.ReplicaID(c.anyNode().id)
		m.do(func() { m.g.TransferLeader(to) })
	}
}

// changeVoter removes or adds a voter. The change may be refused if too few voters would remain.
func (c *leaseChaos) changeVoter() {
	r := c.anyRange()
	for _, m := range c.leaders(r) {
		switch v := c.voters[r][c.rng.IntN(len(c.voters[r]))]; {
		case !m.g.isVoter(v):
			_ = m.change(simple, fmt.Sprint("v", v))
		case ids.ReplicaID(v) != m.g.cfg.Replica:
			_ = m.change(simple, fmt.Sprint("r", v))
		}
	}
}

func (c *leaseChaos) write() {
	for _, m := range c.leaders(c.anyRange()) {
		c.writes++
		m.propose(fmt.Sprint("write ", c.writes))
	}
}

// wait advances time and checks the invariants throughout.
func (c *leaseChaos) wait(d time.Duration) {
	const step = 10 * time.Millisecond
	for end := c.now + d; c.now < end; {
		c.requestSupportSlowly()
		c.takeLate()
		c.pass(step)
		for _, r := range c.ranges {
			c.check(r)
		}
	}
}

// requestSupportSlowly sends support requests over the links whose grants are delayed.
func (c *leaseChaos) requestSupportSlowly() {
	for _, l := range c.slow {
		if l.from == l.to || c.nodes[l.from].down || c.nodes[l.to].down || c.rng.IntN(6) > 0 {
			continue
		}
		asker := c.tables[l.from]
		req, ok := asker.Request(l.to)
		if !ok {
			continue
		}
		if g, ok := c.tables[l.to].HandleRequest(l.from, req); ok {
			arrives := c.now + time.Duration(c.rng.IntN(400))*time.Millisecond
			c.late = append(c.late, lateGrant{l, g, asker, arrives})
		}
	}
}

func (c *leaseChaos) takeLate() {
	kept := c.late[:0]
	for _, g := range c.late {
		if c.now < g.arrives {
			kept = append(kept, g)
		} else if !c.nodes[g.from].down && c.tables[g.from] == g.requester {
			g.requester.HandleGrant(g.to, g.grant)
		}
	}
	c.late = kept
}

func (c *leaseChaos) check(r ids.RangeID) {
	for _, m := range c.leaders(r) {
		c.written[r] = max(c.written[r], m.index)
	}
	held := c.holders(r)
	if len(held) > 1 {
		c.fatalf("nodes %v hold the lease of range %d", held, r)
	}
	if len(held) == 0 {
		return
	}
	if m := c.nodes[held[0]].machines[r]; m.index < c.written[r] {
		c.fatalf("node %d holds the lease of range %d at %d, %d was applied before",
			held[0], r, m.index, c.written[r])
	}
	if c.holder[r] != held[0] {
		c.holder[r] = held[0]
		c.moves++
	}
}

// heal ends all faults and adds the removed voters again.
func (c *leaseChaos) heal() {
	c.fault = "none, healed"
	c.repair()
	for _, r := range c.ranges {
		for _, m := range c.replicas(r) {
			if m.status().Halted {
				m.n.crash()
			}
		}
	}
	for _, id := range c.order {
		if n := c.nodes[id]; n.down {
			n.restart()
		}
	}
	c.resume()
	c.wait(4 * time.Second)
	for _, r := range c.ranges {
		for _, v := range c.voters[r] {
			if m := c.only(r); !m.g.isVoter(v) {
				if err := m.change(simple, fmt.Sprint("v", v)); err != nil {
					c.fatalf("range %d: adding voter %d back failed: %v", r, v, err)
				}
				c.wait(2 * time.Second)
			}
		}
	}
	c.wait(8 * time.Second)
}

// only returns a range's sole leaseholder, and fails the test if there is not exactly one.
func (c *leaseChaos) only(r ids.RangeID) *machine {
	c.t.Helper()
	held := c.holders(r)
	if len(held) != 1 {
		c.fatalf("nodes %v hold the lease of range %d", held, r)
	}
	return c.nodes[held[0]].machines[r]
}

// checkQuiescent checks that every group is quiescent and that no election state remains.
func (c *leaseChaos) checkQuiescent() {
	if !c.quiescent() {
		c.fatalf("a group is not quiescent")
	}
	for _, id := range c.order {
		s := c.nodes[id].host.workers[0]
		if s.electing != 0 || len(s.nominees)+len(s.recent)+len(s.urgent)+len(s.unlikely) > 0 {
			c.fatalf("node %d has %d elections in progress; queued %d, urgent %d, unlikely %d",
				id, s.electing, len(s.nominees)+len(s.recent), len(s.urgent), len(s.unlikely))
		}
		for _, g := range s.order.Values() {
			if g.nominated || g.electing || g.prioritized.Load() {
				c.fatalf("node %d range %d: nominated %v, electing %v, prioritized %v",
					id, g.cfg.Range, g.nominated, g.electing, g.prioritized.Load())
			}
		}
	}
}

// checkRange checks that all replicas are equal and that leadership can be moved.
func (c *leaseChaos) checkRange(r ids.RangeID) {
	m := c.only(r)
	transferee := m
	for _, v := range c.voters[r] {
		o := c.nodes[ids.NodeID(v)].machines[r]
		if o.index != m.index || o.hash != m.hash {
			c.fatalf("range %d: node %d is at %d (%x), its leader %d at %d (%x)",
				r, v, o.index, o.hash, m.n.id, m.index, m.hash)
		}
		if o != m {
			transferee = o
		}
	}
	m.do(func() { m.g.TransferLeader(transferee.g.cfg.Replica) })
	c.wait(100 * time.Millisecond)
	if now := c.only(r); now != transferee {
		c.fatalf("range %d is led by node %d after a transfer from %d to %d",
			r, now.n.id, m.n.id, transferee.n.id)
	}
}

func (c *leaseChaos) run(steps int) {
	c.wait(2 * time.Second)
	faults := leaseFaults()
	for range steps {
		c.injectFault(faults)
		c.wait(time.Duration(1+c.rng.IntN(30)) * 10 * time.Millisecond)
		if c.rng.IntN(16) == 0 {
			c.wait(2 * time.Second) // long enough for all timeouts
		}
	}
	if c.moves <= len(c.ranges) {
		c.fatalf("leases moved only %d times: the test exercised too little", c.moves)
	}
	c.t.Logf("%d writes, leases moved %d times", c.writes, c.moves)
	c.heal()
	c.checkQuiescent()
	for _, r := range c.ranges {
		c.checkRange(r)
	}
}

func TestLeaseChaos(t *testing.T) {
	seeds, steps := 5*uint64(*chaosSeeds), 120 // a seed takes about 50 ms
	if testing.Short() {
		seeds = min(seeds, 8)
	}
	for seed := range seeds {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			newLeaseChaos(t, seed).run(steps)
		})
	}
}
