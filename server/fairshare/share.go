package fairshare

import "slices"

// Tenant identifies who is charged for a request.
type Tenant struct {
	Keyspace string // empty for the native protocol
	User     string // empty without authentication
	Stream   uint64 // distinguishes native clients that have no user
	// Forwarded marks a keyspace's requests that arrive through other nodes.
	Forwarded bool
	// KeepAlive selects the tenant's second quantum, so that its lease renewals do not wait behind
	// its other requests.
	KeepAlive bool
}

// owner identifies the tenant's share. The users of a keyspace divide one share between them, or a
// keyspace could take more of the node by adding users.
func (t Tenant) owner() Tenant {
	if t.Keyspace != "" {
		t.User = ""
	}
	return t
}

// anyUser reports whether the user is unknown, as in a probe.
func (t Tenant) anyUser() bool { return t.Forwarded && t.User == "" }

// mayBe reports whether two requests may be those of one tenant.
func (t Tenant) mayBe(other Tenant) bool {
	return t.Keyspace == other.Keyspace && t.Stream == other.Stream &&
		(t.User == other.User || t.anyUser() || other.anyUser())
}

// share is an owner's state in the current round. If it has waiters, its quantum is used up.
type share struct {
	used    int // of the quantum; what exceeds it is repaid from later ones
	started int
	recent  recentCost
	queues  []*queue // not empty, in round-robin order
	byUser  map[string]*queue
}

// queue holds the waiters of one user, oldest first.
type queue struct {
	user    string
	waiters []*waiter
}

// waiter is a call of Wait.
type waiter struct {
	want, granted int
	ready         chan struct{} // closed when granted is final
}

// available returns how many more requests may start in this round.
func (sh *share) available(quantum int) int {
	return max(min(quantum-sh.used, sh.recent.affords(quantum)-sh.started), 0)
}

func (sh *share) start(n int) {
	sh.used, sh.started = sh.used+n, sh.started+n
	sh.recent.add(n, 0)
}

func (sh *share) push(user string, w *waiter) {
	q := sh.byUser[user]
	if q == nil {
		if sh.byUser == nil {
			sh.byUser = map[string]*queue{}
		}
		q = &queue{user: user}
		sh.byUser[user], sh.queues = q, append(sh.queues, q)
	}
	q.waiters = append(q.waiters, w)
}

func (sh *share) remove(user string, w *waiter) {
	q := sh.byUser[user]
	i := slices.Index(q.waiters, w)
	if q.waiters = slices.Delete(q.waiters, i, i+1); len(q.waiters) == 0 {
		sh.dropEmpty()
	}
}

func (sh *share) dropEmpty() {
	sh.queues = slices.DeleteFunc(sh.queues, func(q *queue) bool {
		if len(q.waiters) == 0 {
			delete(sh.byUser, q.user)
		}
		return len(q.waiters) == 0
	})
}

// grant lets up to limit requests start. It takes one waiting request from each
// user in turn, and returns the number of waiters that it has woken.
func (sh *share) grant(limit int) (woken int) {
	wakeFirst := func(q *queue) {
		close(q.waiters[0].ready)
		q.waiters[0], q.waiters = nil, q.waiters[1:]
		woken++
	}
	next := 0
	for ; limit > 0 && len(sh.queues) > 0; limit-- {
		sh.start(1)
		q := sh.queues[next]
		w := q.waiters[0]
		if w.granted++; w.granted == w.want {
			wakeFirst(q)
		}
		if next++; next == len(sh.queues) {
			sh.dropEmpty()
			next = 0
		}
	}
	for _, q := range sh.queues {
		if len(q.waiters) > 0 && q.waiters[0].granted > 0 {
			wakeFirst(q)
		}
	}
	sh.queues = append(sh.queues[next:], sh.queues[:next]...) // the next round continues here
	sh.dropEmpty()
	return woken
}
