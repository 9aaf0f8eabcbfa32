package kvservice

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/fairshare"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Authorize checks a request that a node is about to send on behalf of a caller, exactly as if it
// had arrived on that caller's stream. It returns nil if the request may proceed.
func Authorize(r *kv.Request, perms *access.Set) *kv.Response { return authorize(r, nil, perms) }

// Gate applies the rate limit and the fair share of a stream to calls that arrive on another port.
// A user's gates and streams share both. It is safe for concurrent use.
type Gate struct {
	scheduler *fairshare.Scheduler
	tenant    fairshare.Tenant
	rate      *userLimiter
	release   func()
}

// OpenGate returns a gate for a user. Each gate without a user has its own limit and share.
func (k *Service) OpenGate(user string) *Gate {
	g := &Gate{scheduler: k.cfg.Scheduler, tenant: k.tenantOf(user)}
	g.rate, g.release = k.rates.open(user)
	return g
}

// Close releases the gate.
func (g *Gate) Close() {
	g.release()
	g.scheduler.Leave(g.tenant)
}

// TryEnter is Enter for one request that need not wait. If it fails, call Enter.
func (g *Gate) TryEnter() bool {
	if g.rate != nil && g.rate.bucket.Tokens() < 1 { // a refused call must not use the fair share
		return false
	}
	return g.scheduler.Take(g.tenant, 1) == 1 && (g.rate == nil || g.rate.bucket.Allow())
}

// Enter waits until a call that stands for n > 0 requests may start, or returns a refusal. A call
// that exceeds the rate limit's burst passes if its first request would, and later calls repay
// that.
func (g *Gate) Enter(ctx context.Context, n int) *kv.Response {
	if g.rate != nil {
		now, bucket := time.Now(), g.rate.bucket
		if !bucket.AllowN(now, 1) {
			return &g.rate.refusal
		}
		for left := n - 1; left > 0; left -= bucket.Burst() {
			bucket.ReserveN(now, min(left, bucket.Burst()))
		}
	}
	return g.awaitShare(ctx, n)
}

// Yield charges a part of a long call, and waits until the next part may start. It does not affect
// the rate limit.
func (g *Gate) Yield(ctx context.Context, cost int) *kv.Response {
	g.Charge(cost)
	return g.awaitShare(ctx, 1)
}

func (g *Gate) awaitShare(ctx context.Context, n int) *kv.Response {
	for n -= g.scheduler.Take(g.tenant, n); n > 0; {
		granted, err := g.scheduler.Wait(ctx, g.tenant, n)
		if err != nil {
			return &kv.Response{Code: kv.CodeOverloaded, Message: "the node is busy, and the call did not get its turn before the deadline"}
		}
		n -= granted
	}
	return nil
}

// Charge adds a fairshare.Cost to a call that has entered. It does not affect the rate limit.
func (g *Gate) Charge(cost int) { g.scheduler.Charge(g.tenant, cost) }
