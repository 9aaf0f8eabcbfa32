package sim

import (
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// coldWorkload uses a few ranges so rarely that they are usually dormant. One client writes their
// keys. Gets go straight to random nodes, including those that a partition has left with an
// obsolete mark, and ackChecker checks the results.
type coldWorkload struct {
	sim    *Sim
	rand   *rand.Rand
	client *client
	sent   uint64
}

const (
	coldRanges = 3
	coldPrefix = "z/"
	// maxColdTTL lets a range sleep before its key expires.
	maxColdTTL = 20 * time.Second
)

func coldKey(i int) []byte { return userKey("%s%d", coldPrefix, i) }

func (s *Sim) beginColdRanges() {
	x := &coldWorkload{sim: s, rand: stream(s.options.Seed, concernCold)}
	x.client = newClient(s, len(s.clients))
	s.clients = append(s.clients, x.client)
	for i := range coldRanges {
		s.loop.after(time.Duration(i)*splitInterval, func() { s.splitAt(coldKey(i)) })
	}
	x.write()
	x.read()
}

func (x *coldWorkload) write() {
	s := x.sim
	if s.quiet {
		return
	}
	i := x.rand.IntN(coldRanges)
	if chance(x.rand, 0.1) {
		s.splitAt(coldKey(i)) // a merge may have removed the boundary
	}
	r := kv.Request{Verb: kv.VerbPut, Key: coldKey(i), Value: fmt.Append(nil, s.loop.now)}
	if s.options.Expiry && chance(x.rand, 0.2) {
		r.Key = fmt.Appendf(r.Key, "/%d", x.rand.IntN(4))
		r.Lifetime = kv.For(between(x.rand, maxColdTTL/2, maxColdTTL).Truncate(time.Millisecond))
	}
	deadline := s.loop.now + expiryTimeout
	x.client.start(&core.Call{Request: r, Deadline: deadline, Done: func(*kv.Response) {
		s.loop.after(between(x.rand, 0, 1500*time.Millisecond), x.write)
	}})
}

func (x *coldWorkload) read() {
	s := x.sim
	if s.quiet {
		return
	}
	x.sent++
	n := s.machines[x.rand.IntN(len(s.machines))]
	r := &kv.Request{ID: x.sent, Verb: kv.VerbGet, Key: coldKey(x.rand.IntN(coldRanges))}
	if n.table != nil {
		n.run(func() { n.submit(r, func(*kv.Response) {}) })
	}
	s.loop.after(between(x.rand, 0, 400*time.Millisecond), x.read)
}
