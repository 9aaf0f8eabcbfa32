package sites

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
)

const (
	keyspace   = "app"
	headKey    = "head"
	linkPrefix = "link/"
	linksEnd   = "link0"
	drillKey   = "drill"

	locks       = 4
	sessionTTL  = 20 * time.Second
	callTimeout = 3 * time.Second
)

var (
	errTaken        = errors.New("another client was first")
	errSessionEnded = errors.New("the session has ended")
	errStartOver    = errors.New("the watch cannot resume")
)

// position is how far a watch has come.
type position struct {
	cluster string
	version uint64
	opaque  client.Position // replaces cluster for the Go client
}

// protocol is one client's connection. Its chain, watch and lock methods each have one caller.
type protocol interface {
	// extend reads the head, calls pause, and appends a link unless the head has changed.
	extend(ctx context.Context, link string, pause func()) (epoch, error)

	head(ctx context.Context) (string, position, error)
	// watch reports the links after a position, and advances that, until it fails.
	watch(ctx context.Context, at *position, added func(link, previous string)) error

	openSession(ctx context.Context, ttl time.Duration) error
	// renew returns what the session's locks are good for, or errSessionEnded.
	renew(ctx context.Context) (claim, error)
	// acquire attaches an absent key to the session, and release deletes it if it has that value.
	// Otherwise they return errTaken.
	acquire(ctx context.Context, key, value string) error
	release(ctx context.Context, key, value string) error
}

// application is one client.
type application struct {
	protocol
	*ledger
	name, kind string
	store      string // "native" or "etcd"
}

// repeat calls step about once a second, with a timeout.
func repeat(ctx context.Context, rng *rand.Rand, step func(context.Context)) {
	for ctxtime.Sleep(ctx, between(rng, time.Second/2, 2*time.Second)) == nil {
		limited, cancel := context.WithTimeout(ctx, callTimeout)
		step(limited)
		cancel()
	}
}

func between(rng *rand.Rand, least, most time.Duration) time.Duration {
	return least + time.Duration(rng.Int64N(int64(most-least)))
}

func (a *application) write(ctx context.Context, rng *rand.Rand) {
	n := 0
	repeat(ctx, rng, func(ctx context.Context) {
		n++
		link := fmt.Sprint(linkPrefix, a.name, "-", n)
		// The pause lets a transaction begin at one site and commit at the other.
		e, err := a.extend(ctx, link, func() { time.Sleep(between(rng, 0, time.Second/2)) })
		if err == nil {
			a.locked(func() { a.acks[link] = ack{e, time.Now()} })
			a.succeeded(a.name + " writes")
		}
	})
}

func (a *application) follow(ctx context.Context, rng *rand.Rand) {
	var last string
	var at position
	repeat(ctx, rng, func(limited context.Context) {
		if at.version == 0 {
			var err error
			if last, at, err = a.head(limited); err != nil {
				return
			}
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		err := a.watch(ctx, &at, func(link, previous string) {
			if previous != last {
				a.violate(checkWatches, "%s saw %s after %s, but it follows %q", a.name, link, last, previous)
			}
			last = link
			a.succeeded(a.name + " watches")
		})
		if errors.Is(err, errStartOver) {
			at = position{}
			a.note("a watch starts over: " + a.kind)
		}
	})
}

// lockState is a client's view of one lock.
type lockState struct {
	value string // unique to one attempt; empty if the key is certainly not the client's
	held  bool
}

func (a *application) lock(ctx context.Context, rng *rand.Rand) {
	var own []lockState // nil without a session
	repeat(ctx, rng, func(ctx context.Context) {
		if own == nil {
			if a.openSession(ctx, sessionTTL) != nil {
				return
			}
			own = make([]lockState, locks)
		}
		i := rng.IntN(locks)
		a.toggle(ctx, a.holding(i), &own[i], fmt.Sprint(a.name, "-", rng.Uint64()))
		c, err := a.renew(ctx)
		ended := errors.Is(err, errSessionEnded)
		for i, l := range own {
			if l.held && (err == nil || ended) {
				a.hold(a.holding(i), c)
			}
		}
		if ended {
			own = nil
			a.note("a session ends: " + a.kind)
		} else if err == nil {
			a.succeeded(a.name + " locks")
		}
	})
}

func (a *application) holding(i int) holding { return holding{fmt.Sprint(a.store, "-lock", i), a.name} }

// toggle releases a lock that the client may have, or else tries to acquire it.
func (a *application) toggle(ctx context.Context, h holding, l *lockState, value string) {
	if l.value != "" {
		l.held = false
		a.hold(h, claim{})
		if err := a.release(ctx, h.lock, l.value); err == nil || errors.Is(err, errTaken) {
			l.value = ""
		}
	} else if err := a.acquire(ctx, h.lock, value); errors.Is(err, errTaken) {
		a.note("a lock is contended: " + a.kind)
	} else {
		*l = lockState{value, err == nil}
	}
}
