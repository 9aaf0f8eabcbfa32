package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Session limits.
const (
	MinSessionTTL = kv.MinSessionTTL
	MaxSessionTTL = kv.MaxSessionTTL
	// MaxSessionKeys is how many keys may be attached to a session. They must all fit into the
	// transaction that deletes them.
	MaxSessionKeys = (MaxTxnKeys - 1) / 2
	// maxAttachedKey is the maximum length of a key attached to a session. It leaves room for the
	// 8-byte session ID and a prefix byte.
	maxAttachedKey = MaxKeyBytes - 9
)

const (
	// keepAlives is the number of keep-alives sent per TTL.
	keepAlives = 3
	// maxKeepAliveInterval bounds how long a client takes to notice that someone else has ended its
	// session.
	maxKeepAliveInterval = 5 * time.Second
	// The client treats a session as expired slightly earlier than nodes do, by 1/sessionMargin of
	// the TTL, because the client's and the node's clocks may each run up to 2.5% fast or slow.
	sessionMargin = 20
)

// SessionID identifies a session.
type SessionID uint64

// String returns the ID as 16 hexadecimal digits, as "flotilla session ls" prints it.
func (id SessionID) String() string { return fmt.Sprintf("%016x", uint64(id)) }

// Session represents a live process, like an etcd lease. Keys attached to it are deleted atomically
// when it ends, either through [Session.End] or because no keep-alive reached the cluster for its
// TTL (time to live).
//
// A paused or disconnected process may notice too late that its session has ended. To be sure that
// it is still alive when a write takes effect, call [Tx.PutDuring] in the same transaction, or use
// a fencing token (see package recipes).
type Session struct {
	sessionMethods

	c    *Client
	id   SessionID
	ttl  time.Duration
	done chan struct{}
	stop context.CancelFunc

	created hlc.Timestamp // the version of its row

	mu    sync.Mutex
	until time.Time // the session cannot expire before this time
	err   error     // why the session ended
	loss  error     // err, unless this process has ended the session
	keys  map[string]struct{}
	// claimed counts the keys that uncommitted transactions are attaching.
	claimed    int
	dependents dependents
}

// SessionOption is an option for [Client.NewSession].
type SessionOption func(*metapb.Session)

// WithSessionName sets the name that "flotilla session ls" shows.
func WithSessionName(name string) SessionOption {
	return func(s *metapb.Session) { s.Name = name }
}

// NewSession creates a session, and keeps it alive in the background until it ends. ttl is how long
// the session outlives its last keep-alive, and must be between [MinSessionTTL] and
// [MaxSessionTTL]. Choose a few seconds more than the longest network outage that it should
// survive.
func (c *Client) NewSession(
	ctx context.Context, ttl time.Duration, opts ...SessionOption,
) (_ *Session, err error) {
	defer c.observe(&ctx, "NewSession", nil).end(&err)
	row := &metapb.Session{Process: describeProcess()}
	for _, o := range opts {
		o(row)
	}
	id, created, renewed, err := c.txns.createSession(ctx, ttl, row)
	if err != nil {
		return nil, err
	}
	s := &Session{
		c: c, id: id, ttl: ttl, done: make(chan struct{}), keys: make(map[string]struct{}),
		until: c.started.Add(renewed + ttl - ttl/sessionMargin), created: created,
	}
	s.sessionMethods = friend.NewMethods(internalSession{s})
	run, stop := context.WithCancel(c.ctx)
	s.stop = stop
	c.running.Go(func() { s.run(run) })
	return s, nil
}

// createSession creates a session. Its TTL counts from renewed, in the time of env.Now.
func (c *txnRunner) createSession(
	ctx context.Context, ttl time.Duration, row *metapb.Session,
) (id SessionID, created hlc.Timestamp, renewed time.Duration, err error) {
	value, err := encodeSession(ttl, row)
	if err != nil {
		return 0, 0, 0, err
	}
	id, renewed = SessionID(min(randomID(), kv.MaxSessionID)), c.env.Now()
	r, cause := c.env.Do(ctx, &kv.Request{
		Verb: kv.VerbPut, Key: kv.SessionKey(uint64(id)), Value: value, Limit: kv.TTLLimit(ttl),
	})
	if err := failure(sessionVerb, nil, &r, cause); err != nil {
		return 0, 0, 0, err
	}
	// The leader tracks a session from its first keep-alive, which it may have added to the put.
	if r.SecondsLeft() > 0 && c.env.Now()-renewed < ttl/keepAlives {
		return id, r.Timestamp, renewed, nil
	}
	renewed = c.env.Now()
	return id, r.Timestamp, renewed, c.keepAlive(ctx, id, ttl)
}

func encodeSession(ttl time.Duration, row *metapb.Session) ([]byte, error) {
	if ttl < MinSessionTTL || ttl > MaxSessionTTL {
		return nil, &Error{Verb: sessionVerb, Kind: ErrInvalid, Detail: fmt.Sprintf(
			"the TTL is %v, but must be between %v and %v", ttl, MinSessionTTL, MaxSessionTTL)}
	}
	if len(row.GetName()) > maxSessionName {
		return nil, &Error{Verb: sessionVerb, Kind: ErrTooLarge, Detail: fmt.Sprintf(
			"the session name has %d bytes, the limit is %d", len(row.GetName()), maxSessionName)}
	}
	row.TtlMillis = uint64(ttl.Milliseconds())
	value, err := proto.Marshal(row)
	if err != nil {
		return nil, &Error{Verb: sessionVerb, Kind: ErrInvalid, Detail: err.Error()}
	}
	return value, nil
}

const (
	sessionVerb    = "session"
	maxSessionName = 1024
)

// ID returns the session's cluster-wide ID.
func (s *Session) ID() SessionID { return s.id }

func (s *Session) key() []byte { return kv.SessionKey(uint64(s.id)) }

// Done returns a channel that is closed when the session has ended or may have ended. If someone
// else ends the session, that takes up to a few seconds.
func (s *Session) Done() <-chan struct{} { return s.done }

// Err returns nil while the session is alive. Afterwards it returns an [ErrSessionEnded] with the
// reason.
func (s *Session) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil && !time.Now().Before(s.until) {
		return s.lost()
	}
	return s.err
}

func (s *Session) lost() error {
	return &Error{Verb: sessionVerb, Kind: ErrSessionEnded, Detail: fmt.Sprintf(
		"no keep-alive was acknowledged within the TTL of %v", s.ttl)}
}

// keepAlive extends the session. The new TTL counts from when the request was sent.
func (s *Session) keepAlive(ctx context.Context) error {
	asked := time.Now()
	if err := s.c.txns.keepAlive(ctx, s.id, s.ttl); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.until = asked.Add(s.ttl - s.ttl/sessionMargin)
	return nil
}

func (c *txnRunner) keepAlive(ctx context.Context, id SessionID, ttl time.Duration) error {
	r, cause := c.env.Do(ctx, &kv.Request{
		Verb: kv.VerbKeepAlive, Key: kv.SessionKey(uint64(id)), Limit: kv.TTLLimit(ttl),
	})
	if r.Code == kv.CodeNotFound {
		return errSessionGone()
	}
	return failure(sessionVerb, nil, &r, cause)
}

func errSessionGone() error {
	return &Error{Verb: sessionVerb, Kind: ErrSessionEnded, Detail: "the session no longer exists in the cluster"}
}

// run keeps the session alive.
func (s *Session) run(ctx context.Context) {
	for {
		s.mu.Lock()
		until := s.until
		s.mu.Unlock()
		next := time.Until(until) - s.ttl*(keepAlives-1)/keepAlives
		// The minimum pause prevents a tight retry loop after an error.
		pause := time.NewTimer(min(max(next, s.ttl/sessionMargin), maxKeepAliveInterval))
		select {
		case <-ctx.Done():
			pause.Stop()
			if s.c.ctx.Err() != nil {
				s.stopped(closedHere())
			}
			s.stopped(endedHere())
			return
		case <-pause.C:
		}
		try, cancel := context.WithDeadline(ctx, until)
		err := s.keepAlive(try)
		cancel()
		switch {
		case errors.Is(err, ErrSessionEnded):
			s.ended(err)
			return
		case errors.Is(err, ErrClusterReplaced):
			s.ended(&Error{
				Verb: sessionVerb, Kind: ErrSessionEnded, Detail: err.Error(), Cause: err,
			})
			return
		case err != nil && ctx.Err() == nil && !time.Now().Before(until):
			s.ended(s.lost())
			return
		}
	}
}

func endedHere() error {
	return &Error{Verb: sessionVerb, Kind: ErrSessionEnded, Detail: "End was called"}
}

func closedHere() error {
	return &Error{Verb: sessionVerb, Kind: ErrSessionEnded, Detail: "the client was closed; attached keys are deleted when the TTL expires"}
}

// ended records that the session was lost.
func (s *Session) ended(err error) { s.finish(err, err) }

// stopped records that this process has ended the session, which may have expired before.
func (s *Session) stopped(err error) { s.finish(err, internalSession{s}.Lost()) }

// Lost is like Err, but returns nil if this process has ended the session while it was alive.
func (s internalSession) Lost() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil && !time.Now().Before(s.until) {
		return s.lost()
	}
	return s.loss
}

func (s *Session) finish(err, loss error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil {
		s.err, s.loss = err, loss
		s.dependents.closeAll() // first, so that a lock is never done later than its session
		close(s.done)
	}
}

// End ends the session and atomically deletes its attached keys. If End returns an error, the
// session still ends when its TTL expires.
func (s *Session) End(ctx context.Context) error {
	_, err := internalSession{s}.EndAndReport(ctx, nil)
	return err
}

// EndAndReport is End, and also reports what it did. Unless gone is nil, it calls gone after it has
// read the session's rows, and leaves out the attached keys that gone returns: for each user key, a
// version that it is known not to have any more.
func (s internalSession) EndAndReport(
	ctx context.Context, gone func() map[string]uint64,
) (_ plumbing.EndedSession, err error) {
	defer s.c.observe(&ctx, "Session.End", nil).end(&err)
	s.stop()
	s.stopped(endedHere())
	ended, err := s.c.txns.endSession(ctx, s.id, gone)
	if err != nil {
		return ended, err
	}
	return ended, s.deleteDependents(ctx, ended.Deleted)
}

// Put writes a value and attaches the key to the session; see [Tx.PutDuring].
func (s *Session) Put(ctx context.Context, key, value []byte) (_ Version, err error) {
	defer s.c.observe(&ctx, "Session.Put", key).end(&err)
	var last *Tx
	err = s.c.Txn(ctx, func(tx *Tx) error {
		last = tx
		return tx.PutDuring(s, key, value)
	})
	if err != nil {
		return 0, err
	}
	return last.Version(), nil
}

// attachments records the keys that a transaction attaches (true) or detaches (false).
type attachments map[attachment]bool

type attachment struct {
	s   *Session
	key string
}

// apply updates the sessions' key sets after the commit.
func (a attachments) apply() {
	for at, attached := range a {
		at.s.mu.Lock()
		if attached {
			at.s.keys[at.key] = struct{}{}
		} else {
			delete(at.s.keys, at.key)
		}
		at.s.mu.Unlock()
	}
}

// PutDuring is like [Tx.Put], and also attaches the key to a session. The key is deleted when the
// session ends, unless it has been overwritten by then. If the session has already ended, the error
// is [ErrSessionEnded].
func (tx *Tx) PutDuring(s *Session, key, value []byte) (err error) {
	reader := tx.reader()
	defer reader.observe("Tx.PutDuring", key, 0).end(&err)
	const verb = "put"
	k, err := internalKey(verb, key)
	if err == nil {
		err = tx.checkSession(s, key)
	}
	if err == nil && len(key) > maxAttachedKey {
		err = &Error{Verb: verb, Key: bytes.Clone(key), Kind: ErrTooLarge, Detail: fmt.Sprintf(
			"the key has %d bytes, the limit for a key attached to a session is %d", len(key), maxAttachedKey)}
	}
	if err != nil {
		return err
	}
	if err := tx.requireSession(reader, s); err != nil {
		return err
	}
	if err := tx.claim(s, key); err != nil {
		return err
	}
	tx.unhold(key)
	tx.set(kv.Op{Key: k, Value: tx.own(value)}, nil)
	tx.attach(s, k, kv.Op{Value: []byte{}})
	return nil
}

// requireSession makes the transaction commit only while a session exists.
func (tx *Tx) requireSession(r Reader, s *Session) (err error) {
	tx.mu.Lock()
	at := tx.sessionsSeen[s.id]
	if at != 0 {
		tx.validateFrom = min(cmp.Or(tx.validateFrom, at), at)
	}
	tx.mu.Unlock()
	if at != 0 {
		_, err = r.record(s.key(), &txRead{})
	} else if _, err = r.get(nil, s.key()); isNotFound(err) {
		return &Error{Verb: sessionVerb, Kind: ErrSessionEnded, Detail: "cannot attach the key"}
	}
	return err
}

// noteSession records a timestamp at which a session's row existed, so that PutDuring need not read
// it. That need not be the snapshot, because the commit validates its reads from the earlier one.
func (tx *Tx) noteSession(id SessionID, at hlc.Timestamp) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.sessionsSeen == nil {
		tx.sessionsSeen = make(map[SessionID]hlc.Timestamp)
	}
	tx.sessionsSeen[id] = at
}

// Prefetch makes the read that tx needs to attach keys to the session. It neither chooses the
// transaction's snapshot nor waits for it, so it can overlap the first read. After a failure,
// PutDuring reads the row.
func (s internalSession) Prefetch(tx *Tx) {
	r, _ := tx.c.env.Do(tx.ctx, &kv.Request{Verb: kv.VerbGet, Key: s.key(), Flags: kv.FlagInstant})
	if r.Code == kv.CodeOK && r.Found {
		tx.noteSession(s.id, r.Instant)
	}
}

// AssumeAbsent begins tx with the result of an earlier read: the key was absent at a snapshot. The
// transaction also needs no read to attach keys to the session, if that is younger than the GC
// window. Its commit validates both, so a wrong assumption causes a retry.
func (s internalSession) AssumeAbsent(tx *Tx, key []byte, snapshot Version) {
	tx.fix(hlc.Timestamp(snapshot))
	absent := &txRead{err: &Error{Verb: "get", Key: bytes.Clone(key), Kind: ErrNotFound}}
	_, _ = tx.reader().record(kv.UserKey(nil, key), absent)
	if tx.c.isCollectable(s.created) {
		s.Prefetch(tx) // the commit could not validate the row from its creation
	} else {
		tx.noteSession(s.id, s.created)
	}
}

// onlyRequiresSessions reports whether reads are all rows that noteSession has recorded. They can
// then be validated from validateFrom even if that is after the snapshot, so a session may be
// younger than the snapshot. Writes have their own timestamps. REQUIRES: mu is held.
func (tx *Tx) onlyRequiresSessions(reads []kv.Check) bool {
	return !slices.ContainsFunc(reads, func(c kv.Check) bool {
		id, attached, ok := kv.CutSessionKey(c.Key)
		return !ok || len(attached) > 0 || len(c.End) > 0 || tx.sessionsSeen[SessionID(id)] == 0
	})
}

// unhold detaches a key from the session that this transaction attached it to, if any, because the
// last write to the key takes precedence. Writes by other transactions need no such step: they
// change the key's version, which invalidates the attachment.
func (tx *Tx) unhold(key []byte) {
	tx.mu.Lock()
	by := tx.holders[string(key)]
	tx.mu.Unlock()
	if by != nil {
		tx.Detach(by, key)
	}
}

// claim counts a key against the session's limit until the transaction ends. It returns an error if
// the session is full.
func (tx *Tx) claim(s *Session, key []byte) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.attached[attachment{s, string(key)}] {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, has := s.keys[string(key)]; has {
		return nil
	}
	if len(s.keys)+s.claimed >= MaxSessionKeys {
		return &Error{Verb: sessionVerb, Kind: ErrTooLarge, Detail: fmt.Sprintf(
			"the session already has the maximum of %d keys", MaxSessionKeys)}
	}
	s.claimed++
	if tx.claims == nil {
		tx.claims = make(claims)
	}
	tx.claims[s]++
	return nil
}

func (tx *Tx) releaseClaims() {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.claims.release()
}

// claims counts a transaction's uncommitted attachments per session.
type claims map[*Session]int

func (c claims) release() {
	for s, n := range c {
		s.mu.Lock()
		s.claimed -= n
		s.mu.Unlock()
	}
	clear(c)
}

// Detach detaches a key from a session, so that it remains when the session ends. Also call it when
// you delete an attached key, or the key still counts towards [MaxSessionKeys]. Unless the
// transaction writes the key, Detach may write its value again, which gives it a new version.
func (tx *Tx) Detach(s *Session, key []byte) {
	k, err := internalKey("detach", key)
	if err != nil {
		tx.set(kv.Op{}, err)
		return
	}
	tx.attach(s, k, kv.Op{Delete: true})
}

func (tx *Tx) attach(s *Session, k []byte, op kv.Op) {
	op.Key = kv.AttachedKey(uint64(s.id), k)
	tx.set(op, nil)
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.attached == nil {
		tx.attached, tx.holders = make(attachments), make(map[string]*Session)
	}
	tx.attached[attachment{s, string(k[1:])}] = !op.Delete
	switch key := string(k[1:]); {
	case !op.Delete:
		tx.holders[key] = s
	case tx.holders[key] == s:
		delete(tx.holders, key)
	}
}
