package api

import (
	"strconv"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// overwrittenKeysHeader tells an HTTP client that has ended a session how many of its keys had been
// overwritten or deleted. It is a header for the same reason as singleUseHeader.
const overwrittenKeysHeader = "Flotilla-Overwritten-Keys"

// maxSessionTTLs limits sessionTTLs to about 4 MiB. It starts over when it is full.
const maxSessionTTLs = 100_000

// sessionTTLs remembers the TTLs of recent sessions, which never change, so that a keep-alive need
// not read its session first.
type sessionTTLs struct {
	mu   sync.Mutex
	byID map[client.SessionID]time.Duration
}

// find returns 0 for an unknown session.
func (t *sessionTTLs) find(id client.SessionID) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.byID[id]
}

func (t *sessionTTLs) store(id client.SessionID, ttl time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byID == nil || len(t.byID) >= maxSessionTTLs {
		t.byID = make(map[client.SessionID]time.Duration)
	}
	t.byID[id] = ttl
}

func (t *sessionTTLs) forget(id client.SessionID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.byID, id)
}

func (c *call) createSession(r *apipb.CreateSessionRequest) (*apipb.Session, error) {
	if err := c.start(1); err != nil {
		return nil, err
	}
	id, err := c.runner.CreateSession(c.ctx, durationOf(r.TtlMs), r.Name,
		"API client at "+c.from.Addr.String())
	if err == nil {
		c.s.ttls.store(id, durationOf(r.TtlMs))
	}
	return &apipb.Session{Session: uint64(id), TtlMs: r.TtlMs}, err
}

func (c *call) keepAlive(r *apipb.SessionRequest) (*apipb.Session, error) {
	if err := c.startWithSession(r, 0); err != nil {
		return nil, err
	}
	id := client.SessionID(r.Session)
	ttl, err := c.runner.KeepAlive(c.ctx, id, c.s.ttls.find(id))
	if err == nil {
		c.s.ttls.store(id, ttl)
	}
	return &apipb.Session{Session: r.Session, TtlMs: uint64(ttl.Milliseconds())}, err
}

func (c *call) endSession(r *apipb.SessionRequest) (*apipb.EndSessionResponse, error) {
	if err := c.startWithSession(r, 1); err != nil {
		return nil, err
	}
	ended, err := c.runner.EndSession(c.ctx, client.SessionID(r.Session))
	c.s.ttls.forget(client.SessionID(r.Session))
	if ended.Found {
		c.overwrittenKeys = strconv.Itoa(ended.Overwritten)
	}
	return &apipb.EndSessionResponse{Found: ended.Found}, err
}

func (c *call) startWithSession(r *apipb.SessionRequest, requests int) error {
	if err := checkSession(r.Session); err != nil {
		return err
	}
	return c.start(requests)
}

func checkSession(id uint64) error {
	if id == 0 || id > kv.MaxSessionID {
		return invalidf("%d is not a session: use the ID that CreateSession returned", id)
	}
	return nil
}
