package api

import (
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func (c *call) createSession(r *apipb.CreateSessionRequest) (*apipb.Session, error) {
	if err := c.start(1); err != nil {
		return nil, err
	}
	id, err := c.runner.CreateSession(c.ctx, durationOf(r.TtlMs), r.Name,
		"API client at "+c.from.Addr.String())
	return &apipb.Session{Session: uint64(id), TtlMs: r.TtlMs}, err
}

func (c *call) keepAlive(r *apipb.SessionRequest) (*apipb.Session, error) {
	if err := c.startWithSession(r, 0); err != nil {
		return nil, err
	}
	ttl, err := c.runner.KeepAlive(c.ctx, client.SessionID(r.Session))
	return &apipb.Session{Session: r.Session, TtlMs: uint64(ttl.Milliseconds())}, err
}

func (c *call) endSession(r *apipb.SessionRequest) (*apipb.EndSessionResponse, error) {
	if err := c.startWithSession(r, 1); err != nil {
		return nil, err
	}
	found, err := c.runner.EndSession(c.ctx, client.SessionID(r.Session))
	return &apipb.EndSessionResponse{Found: found}, err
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
