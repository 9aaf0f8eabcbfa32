package sites

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

// checker names one of the checkers in the package's comment.
type checker string

const (
	checkWrites   checker = "writes"
	checkChain    checker = "chain"
	checkWatches  checker = "watches"
	checkLocks    checker = "locks"
	checkDrills   checker = "drills"
	checkModes    checker = "modes"
	checkProgress checker = "progress"
)

// An epoch is the number of unplanned promotions before a cluster became the primary.
type epoch int

// ack is an acknowledged link.
type ack struct {
	epoch epoch
	at    time.Time
}

// claim is a client's right to rely on a lock.
type claim struct {
	epoch epoch
	until time.Time
}

type holding struct{ lock, client string }

// ledger is what the clients have seen. It is safe for concurrent use.
type ledger struct {
	mu         sync.Mutex
	epochs     map[string]epoch // by cluster ID, and by the IP addresses of nodes
	acks       map[string]ack
	claims     map[holding]claim
	active     map[string]time.Time // the last success of each activity of each client
	seen       map[string]int       // how often each situation has occurred
	violations map[checker]string   // the first of each checker
}

func newLedger() *ledger {
	return &ledger{
		epochs: map[string]epoch{}, acks: map[string]ack{}, claims: map[holding]claim{},
		active: map[string]time.Time{}, seen: map[string]int{}, violations: map[checker]string{},
	}
}

func (l *ledger) locked(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

func (l *ledger) note(situation string) { l.locked(func() { l.seen[situation]++ }) }

func (l *ledger) violate(c checker, format string, args ...any) {
	l.locked(func() {
		if l.violations[c] == "" {
			l.violations[c] = time.Now().Format("04:05.000 ") + fmt.Sprintf(format, args...)
		}
	})
}

func (l *ledger) epochOf(server string) (e epoch) {
	l.locked(func() { e = l.epochs[server] })
	return e
}

func (l *ledger) acknowledged() (all map[string]ack) {
	l.locked(func() { all = maps.Clone(l.acks) })
	return all
}

func (l *ledger) succeeded(activity string) { l.locked(func() { l.active[activity] = time.Now() }) }

// idleSince returns the activities that have not succeeded since a time.
func (l *ledger) idleSince(t time.Time) (idle []string) {
	l.locked(func() {
		for activity, last := range l.active {
			if !last.After(t) {
				idle = append(idle, activity)
			}
		}
	})
	slices.Sort(idle)
	return idle
}

// hold records a claim, or ends it if c is zero.
func (l *ledger) hold(h holding, c claim) {
	var rival string
	l.locked(func() {
		l.claims[h] = c
		for other, o := range l.claims {
			if other != h && other.lock == h.lock && o.epoch == c.epoch &&
				time.Until(o.until) > 0 && time.Until(c.until) > 0 {
				rival = other.client
			}
		}
	})
	if rival != "" {
		l.violate(checkLocks, "%s and %s both hold %s", h.client, rival, h.lock)
	}
}
