package sim

import (
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// expiringKey is a key that one client creates and renews with short TTLs, and that others read.
// Its values are increasing numbers, and nothing deletes it, so a request that finds it absent
// shows that the last value acknowledged before that request has expired. No later request may find
// that value.
type expiringKey struct {
	sim     *Sim
	rand    *rand.Rand
	key     []byte
	written int // the last value sent
	acked   int // the last value acknowledged
	gone    int // the last value known to have expired
}

const (
	expiringPrefix = "e/short/"
	expiringKeys   = 3
	expiryTimeout  = 3 * time.Second
)

// shortTTL returns the TTL for a write whose history is checked, which is usually 0.
func (s *Sim) shortTTL(r *rand.Rand, name string) time.Duration {
	if !s.options.Expiry || !chance(r, 0.3) {
		return 0
	}
	s.expiring[string(userKey("%s", name))] = true
	return time.Millisecond << r.IntN(9)
}

// shortLifetime is shortTTL for a request.
func (s *Sim) shortLifetime(r *rand.Rand, name string) kv.Lifetime {
	if ttl := s.shortTTL(r, name); ttl > 0 {
		return kv.For(ttl)
	}
	return 0
}

// beginExpiry starts the clients of the expiring keys.
func (s *Sim) beginExpiry() {
	if !s.options.Expiry {
		return
	}
	r := stream(s.options.Seed, concernExpiry)
	for i := range expiringKeys {
		k := &expiringKey{sim: s, rand: r, key: fmt.Append(userKey(expiringPrefix), i)}
		for _, step := range []func(*client){k.write, k.read, k.read} {
			c := newClient(s, len(s.clients))
			s.clients = append(s.clients, c)
			step(c)
		}
	}
}

// call runs a request, and then next after a pause.
func (k *expiringKey) call(c *client, r kv.Request, next func(*client), done func(*kv.Response)) {
	s := k.sim
	if s.quiet {
		return
	}
	deadline := s.loop.now + expiryTimeout
	c.start(&core.Call{Request: r, Deadline: deadline, Done: func(r *kv.Response) {
		done(r)
		s.loop.after(between(k.rand, 10, 200)*time.Millisecond, func() { next(c) })
	}})
}

// write renews the last acknowledged value, or creates the key if that has expired.
func (k *expiringKey) write(c *client) {
	k.written++
	value, replaced, create := k.written, k.acked, k.gone == k.acked
	r := kv.Request{
		Verb: kv.VerbCompareAndSwap, Key: k.key, Value: fmt.Append(nil, value),
		Expect: kv.ExpectValue, Expected: fmt.Append(nil, replaced),
		Lifetime: kv.For(between(k.rand, 20, 300) * time.Millisecond),
	}
	if create {
		r.Expect, r.Expected = kv.ExpectAbsent, nil
	}
	k.call(c, r, k.write, func(r *kv.Response) {
		switch {
		case r.Code == kv.CodeOK:
			k.acked = value
			k.sim.count("expiring_writes")
		case r.Code == kv.CodeConflict && !r.Found:
			k.gone = max(k.gone, replaced)
		}
	})
}

func (k *expiringKey) read(c *client) {
	acked, gone := k.acked, k.gone
	k.call(c, kv.Request{Verb: kv.VerbGet, Key: k.key}, k.read, func(r *kv.Response) {
		switch {
		case r.Code == kv.CodeNotFound:
			k.gone = max(k.gone, acked)
			k.sim.count("expired_reads")
		case r.Code == kv.CodeOK && string(r.Value) == fmt.Sprint(gone):
			k.sim.fail("a get of %q returned value %d after it had been seen expired", k.key, gone)
		}
	})
}
