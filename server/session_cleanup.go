package server

import (
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
)

const (
	maxQueuedSessions = 1024
	cleanupWorkers    = 32
	cleanupTimeout    = 30 * time.Second
)

// sessionCleaner deletes the keys of expired sessions, as a client of the cluster. It shares
// nothing with the resolution of abandoned transactions: these may hold locks on the keys, so they
// must never wait for it.
type sessionCleaner struct {
	n     *node
	queue chan uint64
}

func newSessionCleaner(n *node) *sessionCleaner {
	return &sessionCleaner{n: n, queue: make(chan uint64, maxQueuedSessions)}
}

// add implements ranges.Config.EndSession.
func (s *sessionCleaner) add(id uint64) {
	select {
	case s.queue <- id:
	default:
	}
}

func (s *sessionCleaner) run(ctx context.Context) error {
	var c *client.Client
	var workers errgroup.Group
	workers.SetLimit(cleanupWorkers)
	defer func() {
		_ = workers.Wait()
		if c != nil {
			_ = c.Close()
		}
	}()
	for {
		var id client.SessionID
		select {
		case <-ctx.Done():
			return nil
		case next := <-s.queue:
			id = client.SessionID(next)
		}
		if c == nil {
			var err error
			if c, err = s.n.openClient(ctx); err != nil {
				s.n.cfg.Logger.Warn("cannot delete the keys of expired sessions yet", "error", err)
				continue
			}
		}
		workers.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, cleanupTimeout)
			defer cancel()
			if err := c.SettleSession(ctx, id); err != nil {
				s.n.cfg.Logger.Warn("the keys of a session are not deleted yet", "session", id, "error", err)
			}
			return nil
		})
	}
}
