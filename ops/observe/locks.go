package observe

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/browse"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
)

// The limits of a report of locks.
const (
	maxLocks    = 200
	maxSessions = 200
	maxWaiters  = 20     // listed per lock
	maxQueue    = 2000   // counted per lock
	maxLockKeys = 50_000 // searched per keyspace, and among the native keys of a restricted user
	maxNotes    = 5
	// maxCandidateValue is the length to which the value of an election's leader is truncated.
	maxCandidateValue = 256
)

// Locks reports the locks and elections of package recipes and of etcd's package concurrency.
type Locks struct {
	Locks []Lock `json:"locks"` // most waiters first, then longest held
	// Sessions lists the oldest sessions. Only administrators may list them.
	Sessions      []Session `json:"sessions"`
	TotalLocks    int       `json:"total_locks"`
	TotalSessions int       `json:"total_sessions"`
	Notes         []string  `json:"notes"` // what the report leaves out, safe to display
	// Findings describes the most contended stuck locks, as Top does.
	Findings []Finding `json:"findings"`

	partial bool // some keys were not searched
	failed  bool // some keys could not be read, so another search may find more
}

// Lock is a lock or election that has a holder. Its key is its name.
type Lock struct {
	Key
	Kind   string    `json:"kind"` // "lock" or "election"
	Holder Contender `json:"holder"`
	// HeldSeconds is 0 if unknown. With HeldAtMost, it includes the time that the holder waited.
	HeldSeconds float64     `json:"held_seconds"`
	HeldAtMost  bool        `json:"held_at_most,omitempty"`
	Value       string      `json:"value,omitempty"` // an election's leader's, safe to display
	Waiting     int         `json:"waiting"`
	Waiters     []Contender `json:"waiters"` // the first ones, in order
	Release     string      `json:"release"` // a command that takes the lock from its holder
	Stuck       bool        `json:"stuck"`   // it has waiters, and has been held for long
}

// Contender is the holder of a lock, or a waiter.
type Contender struct {
	// Session is a session or, in a keyspace, a lease. It is empty if the key has none.
	Session string    `json:"session"`
	Name    string    `json:"name,omitempty"`
	Process string    `json:"process,omitempty"`
	Queued  time.Time `json:"queued,omitzero"`
	KeyHex  string    `json:"key_hex"`

	key    []byte
	queued client.Version
}

// Session is a native client's session.
type Session struct {
	ID         string    `json:"id"`
	Name       string    `json:"name"`
	Process    string    `json:"process"`
	TTLSeconds float64   `json:"ttl_seconds"`
	Began      time.Time `json:"began"`
	Keys       int       `json:"keys"`
	Holds      int       `json:"holds"` // of the listed locks
	Awaits     int       `json:"awaits"`
}

// lockName identifies a lock. The keyspace is empty for a native one.
type lockName struct{ keyspace, name string }

// lockSearch finds locks in two steps. It collects the names of locks from the keys that are
// attached to sessions and leases, and then reads the queues of the most contended ones.
type lockSearch struct {
	c         *client.Client
	b         *browse.Browser
	admin     bool
	prefix    []byte
	keepAlive func()        // reports the progress of the current step
	offset    time.Duration // the cluster time minus this machine's clock

	mu       sync.Mutex
	found    map[lockName]map[string]client.Version // each contender's key, and when it queued
	sessions map[client.SessionID]*browse.Session
	report   Locks
}

// ListLocks reports the locks that the caller may read and whose names have a prefix. It fails only
// if it found none and some keys could not be read.
func ListLocks(ctx context.Context, c *client.Client, b *browse.Browser, prefix []byte) (
	*Locks, error,
) {
	return ListLocksUntilIdle(ctx, c, b, prefix, math.MaxInt64)
}

// ListLocksUntilIdle is like ListLocks, but also ends each of its two steps when that has made no
// progress for a timeout.
func ListLocksUntilIdle(
	ctx context.Context, c *client.Client, b *browse.Browser, prefix []byte, timeout time.Duration,
) (*Locks, error) {
	perms := b.Permissions(ctx)
	s := &lockSearch{
		c: c, b: b, admin: perms.Admin, prefix: prefix,
		found:    map[lockName]map[string]client.Version{},
		sessions: map[client.SessionID]*browse.Session{},
		report:   Locks{Locks: []Lock{}, Sessions: []Session{}, Notes: []string{}},
	}
	finding, keepAlive, cancel := ctxtime.WithIdleTimeout(ctx, timeout)
	defer cancel()
	s.keepAlive = keepAlive
	failed := s.findAll(finding, len(perms.Prefixes) > 0)
	ctx, s.keepAlive, cancel = ctxtime.WithIdleTimeout(ctx, timeout)
	defer cancel()
	s.report.partial = len(s.report.Notes) > 0
	names := slices.SortedFunc(maps.Keys(s.found), func(a, b lockName) int {
		return cmp.Or(len(s.found[b])-len(s.found[a]), cmp.Compare(s.oldest(a), s.oldest(b)))
	})
	if len(names) > 0 {
		// If no node reports its time, the local clock is the best estimate.
		if clock, err := clockstep.Show(ctx, c, ops.Extend(c, time.Second)); err == nil {
			s.offset = time.Until(client.Version(clock.GetNow()).Time())
		}
	}
	var g errgroup.Group
	g.SetLimit(ops.Widen(s.c, browse.Parallelism))
	for _, name := range names[:min(len(names), maxLocks)] {
		g.Go(func() error { return s.check("read a lock", s.add(ctx, name)) })
	}
	err := cmp.Or(failed, g.Wait())
	if s.report.failed = err != nil; err != nil && len(s.report.Locks) == 0 {
		return nil, err
	}
	slices.SortFunc(s.report.Locks, func(a, b Lock) int {
		return cmp.Or(b.Waiting-a.Waiting, cmp.Compare(b.HeldSeconds, a.HeldSeconds),
			cmp.Compare(a.Label, b.Label))
	})
	s.report.Findings = findStuckLocks(s.report.Locks)
	s.report.TotalLocks = len(s.report.Locks) + max(0, len(names)-maxLocks)
	if len(names) > maxLocks {
		s.note("only the %d most contended of %d locks are listed: give a prefix to see others", maxLocks, len(names))
	}
	if s.admin {
		s.listSessions()
	}
	return &s.report, nil
}

// findAll uses at most half of the time, so that an unavailable keyspace hides no other locks.
func (s *lockSearch) findAll(ctx context.Context, native bool) error {
	if end, bounded := ctx.Deadline(); bounded {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/2)
		defer cancel()
	}
	var g errgroup.Group
	g.SetLimit(ops.Widen(s.c, browse.Parallelism))
	if native {
		g.Go(func() error { return s.check("search the native keys", s.findNative(ctx)) })
	}
	keyspaces, err := s.b.Keyspaces(ctx, false)
	err = s.check("list the keyspaces", err)
	for _, name := range keyspaces {
		g.Go(func() error { return s.check("search keyspace "+name, s.findEtcd(ctx, name)) })
	}
	return cmp.Or(err, g.Wait())
}

func (s *lockSearch) oldest(name lockName) client.Version {
	return slices.Min(slices.Collect(maps.Values(s.found[name])))
}

// saw records a contender's key.
func (s *lockSearch) saw(name lockName, key []byte, queued client.Version) {
	if !bytes.HasPrefix([]byte(name.name), s.prefix) {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.found[name] == nil {
		s.found[name] = map[string]client.Version{}
	}
	s.found[name][string(key)] = queued
}

func (s *lockSearch) note(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.report.Notes) < maxNotes {
		s.report.Notes = append(s.report.Notes, Escape(fmt.Sprintf(format, args...)))
	}
}

// check notes the result of an action, and returns it.
func (s *lockSearch) check(action string, err error) error {
	if err != nil {
		s.note("could not %s: %v", action, err)
	} else {
		s.keepAlive()
	}
	return err
}

// scanKeys finds locks without an index, for a caller who may not read it.
func (s *lockSearch) scanKeys(
	ctx context.Context, keyspace string, visit func(browse.Entry),
) error {
	store, err := s.b.Open(ctx, keyspace, false)
	if err != nil {
		return err
	}
	complete, err := store.Keys(ctx, s.prefix, maxLockKeys, visit)
	if err == nil && !complete {
		s.note("only the first %d keys of %s were searched: give a prefix to search others", maxLockKeys, cmp.Or(keyspace, "the native store"))
	}
	return err
}

// add reads a lock's queue, and reports the lock unless it has been released.
func (s *lockSearch) add(ctx context.Context, name lockName) error {
	read := s.readNative
	if name.keyspace != "" {
		read = s.readEtcd
	}
	l := Lock{Key: newKey(name.keyspace, []byte(name.name), false), Kind: "lock"}
	queue, err := read(ctx, name, &l)
	if err != nil || len(queue) == 0 {
		return err
	}
	l.Holder, l.Waiting = queue[0], len(queue)-1
	l.Waiters = queue[1:min(len(queue), 1+maxWaiters)]
	if l.Holder.queued != 0 {
		since, exact := s.acquired(ctx, name, l.Holder)
		l.HeldSeconds = max(time.Since(since.Time())+s.offset, time.Millisecond).Seconds()
		l.HeldAtMost = !exact
	}
	l.Stuck = l.isStuck()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.report.Locks = append(s.report.Locks, l)
	return nil
}

func (l *Lock) setElection(value []byte) {
	l.Kind, l.Value = "election", Escape(string(value[:min(len(value), maxCandidateValue)]))
}

func (s *lockSearch) listSessions() {
	holds, awaits := map[string]int{}, map[string]int{}
	for _, l := range s.report.Locks {
		holds[l.Holder.Session]++
		for _, w := range l.Waiters {
			awaits[w.Session]++
		}
	}
	all := s.report.Sessions
	for id, session := range s.sessions {
		if session != nil {
			all = append(all, Session{
				ID: id.String(), Name: session.Name, Process: session.Process,
				TTLSeconds: session.TTL.Seconds(), Began: session.Began.UTC(),
				Keys: len(session.Keys), Holds: holds[id.String()], Awaits: awaits[id.String()],
			})
		}
	}
	slices.SortFunc(all, func(a, b Session) int {
		return cmp.Or(a.Began.Compare(b.Began), cmp.Compare(a.ID, b.ID))
	})
	s.report.Sessions, s.report.TotalSessions = all[:min(len(all), maxSessions)], len(all)
}

// Held returns how long the lock has been held, for display.
func (l Lock) Held() string {
	switch {
	case l.HeldSeconds == 0:
		return "-"
	case l.HeldAtMost && l.HeldSeconds >= 1:
		return "≤" + humanize.Seconds(l.HeldSeconds)
	}
	return humanize.Seconds(l.HeldSeconds)
}
