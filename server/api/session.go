package api

import (
	"strconv"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/kvservice"
)

// overwrittenKeysHeader tells an HTTP client that has ended a session how many of its keys had been
// overwritten or deleted. It is a header for the same reason as singleUseHeader.
const overwrittenKeysHeader = "Flotilla-Overwritten-Keys"

// maxSessionTTLs limits sessionTTLs to about 6 MiB. It starts over when it is full.
const maxSessionTTLs = 100_000

// sessionTTLs remembers the TTLs of recent sessions, which never change, so that a keep-alive need
// not read its session first. That read also checks the owner, so it is skipped only for the user
// who has passed the check.
type sessionTTLs struct {
	mu   sync.Mutex
	byID map[client.SessionID]userTTL
}

type userTTL struct {
	user string
	ttl  time.Duration
}

// find returns 0 for an unknown session.
func (t *sessionTTLs) find(id client.SessionID, user string) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if known := t.byID[id]; known.user == user {
		return known.ttl
	}
	return 0
}

func (t *sessionTTLs) store(id client.SessionID, user string, ttl time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byID == nil || len(t.byID) >= maxSessionTTLs {
		t.byID = make(map[client.SessionID]userTTL)
	}
	t.byID[id] = userTTL{user, ttl}
}

func (t *sessionTTLs) forget(id client.SessionID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.byID, id)
}

// screen returns what a caller may see of the response to a read. A call reads a session's row
// before it uses the session, so refusing the row of another user's session refuses the call.
func screen(r *kv.Request, response kv.Response, perms *access.Set) kv.Response {
	if perms != nil && r.Verb.Reads() && kv.IsSessionRow(r.Key) {
		id, _, _ := kv.CutSessionKey(r.Key)
		row := response.Value
		if len(response.Rows) > 0 {
			row = response.Rows[0].Value // an attachment has no value, and so no owner
		}
		if refusal := kvservice.AuthorizeSession(id, row, perms); refusal != nil {
			return *refusal
		}
	}
	response.Rows, _ = kvservice.RedactAttachments(response.Rows, perms)
	return response
}

func (c *call) createSession(r *apipb.CreateSessionRequest) (*apipb.Session, error) {
	if err := c.start(1); err != nil {
		return nil, err
	}
	id, err := c.runner.CreateSession(c.ctx, durationOf(r.TtlMs), r.Name,
		"API client at "+c.from.Addr.String())
	if err == nil {
		c.s.ttls.store(id, c.caller.Name(), durationOf(r.TtlMs))
	}
	return &apipb.Session{Session: uint64(id), TtlMs: r.TtlMs}, err
}

func (c *call) keepAlive(r *apipb.SessionRequest) (*apipb.Session, error) {
	if err := c.startWithSession(r, 0); err != nil {
		return nil, err
	}
	id := client.SessionID(r.Session)
	ttl, err := c.runner.KeepAlive(c.ctx, id, c.s.ttls.find(id, c.caller.Name()))
	if err == nil {
		c.s.ttls.store(id, c.caller.Name(), ttl)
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
