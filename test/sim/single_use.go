package sim

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// gateways deliver each request with a single-use ID several times, as the nodes of the public API
// do behind a faulty proxy. All deliveries that learn an outcome must learn the same one.
type gateways struct {
	sim     *Sim
	rand    *rand.Rand
	clients []*client
}

type singleUseRequest struct {
	kv.SingleUse
	writes  []kv.Op
	decided bool
	version hlc.Timestamp // 0 if it was aborted
	op      *txnOp        // nil if the request is not in the history
}

func (s *Sim) beginGateways() {
	x := &gateways{sim: s, rand: stream(s.options.Seed, concernGateway)}
	for range s.options.Gateways {
		c := newClient(s, len(s.clients))
		s.clients, x.clients = append(s.clients, c), append(x.clients, c)
		x.next(c)
	}
}

// next issues requests one after another.
func (x *gateways) next(c *client) {
	s := x.sim
	s.loop.after(between(x.rand, 0, time.Second/2), func() {
		if s.quiet {
			return
		}
		c.start(&core.Call{
			Request:  kv.Request{Verb: kv.VerbReadTimestamp, Key: x.key()},
			Deadline: s.loop.now + callTimeout,
			Done: func(r *kv.Response) {
				if x.next(c); r.Code == kv.CodeOK {
					x.issue(r.Timestamp)
				}
			},
		})
	})
}

func (x *gateways) key() []byte { return userKey("%so", txnKeys()[x.rand.IntN(len(txnKeys()))]) }

func (x *gateways) newRequest(now hlc.Timestamp) *singleUseRequest {
	if x.sim.adding != nil {
		return x.sim.adding.newRequest(now)
	}
	r := &singleUseRequest{
		SingleUse: kv.SingleUse{Hash: x.rand.Uint64() | 1, Key: x.key(), Issued: now},
	}
	keys := [][]byte{r.Key, x.key(), x.key()}[:1+x.rand.IntN(3)]
	slices.SortFunc(keys, bytes.Compare)
	for _, key := range slices.CompactFunc(keys, bytes.Equal) {
		r.writes = append(r.writes, kv.Op{Key: key, Value: []byte("1"), Add: chance(x.rand, 0.3)})
	}
	return r
}

func (x *gateways) issue(now hlc.Timestamp) {
	r := x.newRequest(now)
	for _, c := range x.clients {
		x.sim.loop.after(between(x.rand, 0, time.Millisecond<<x.rand.IntN(14)), func() {
			switch {
			case x.sim.quiet:
			case chance(x.rand, 0.2): // as if a condition had failed
				x.abort(c, r)
			default:
				x.deliver(c, r)
			}
		})
	}
}

func (x *gateways) deliver(c *client, r *singleUseRequest) {
	now := x.sim.loop.now
	c.core.Commit(now, &core.Commit{
		Request: r.SingleUse, Writes: slices.Clone(r.writes), Deadline: now + callTimeout,
		Done: func(resp *kv.Response) {
			if resp.Code == kv.CodeOK {
				x.learn(r, resp.Timestamp, "requests_applied")
			} else {
				x.sim.loop.after(0, func() { x.abort(c, r) })
			}
		},
	})
	c.arm()
}

func (x *gateways) abort(c *client, r *singleUseRequest) {
	done := func(resp *kv.Response) {
		if resp.Found {
			x.learn(r, resp.Timestamp, "requests_found")
		} else if resp.Code == kv.CodeOK {
			x.learn(r, 0, "requests_aborted")
		}
	}
	c.start(&core.Call{Request: r.Abort(), Deadline: x.sim.loop.now + callTimeout, Done: done})
}

func (x *gateways) learn(r *singleUseRequest, version hlc.Timestamp, counter string) {
	if r.decided && r.version != version {
		x.sim.fail("request %x got the versions %d and %d, where 0 is an abort", r.Hash, r.version, version)
	}
	if d := r.op; d != nil && !r.decided {
		d.end, d.at, d.failed = x.sim.loop.now, version, version == 0
	}
	r.decided, r.version = true, version
	x.sim.count(counter)
}
