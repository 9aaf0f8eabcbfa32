package server

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/signal"
)

const (
	// maxQueuedSessions limits the queue of expired sessions to about 50 MB. Sessions that do not
	// fit are reported again by their range leader within a minute.
	maxQueuedSessions = 1 << 20

	cleanupBatch   = 256 // sessions
	batchWorkers   = 8
	batchTimeout   = 5 * time.Second
	singleTimeout  = 2 * time.Second
	retryWorkers   = 32
	cleanupTimeout = 30 * time.Second

	// pendingWakes is the capacity of a wake channel. One pending wake-up makes further ones
	// redundant.
	pendingWakes = 1
)

// sessionClient is the part of client.Client that deletes the keys of expired sessions.
type sessionClient interface {
	CleanUpSessions(ctx context.Context, ids []client.SessionID) error
	Close() error
}

// sessionCleaner deletes the keys of expired sessions in batches, as a client of the cluster. One
// locked or unavailable key fails its whole batch, so each session of a failed batch gets a short
// attempt of its own. Separate workers retry those that fail again, which may take minutes.
//
// It shares nothing with the transaction resolver. Abandoned transactions may hold locks on the
// keys, so their resolution must never wait for the cleaner.
type sessionCleaner struct {
	logger *slog.Logger
	open   func(context.Context) (sessionClient, error)

	mu             sync.Mutex
	pending        map[client.SessionID]struct{} // queued or in progress
	fresh, retries sessionQueue

	clientMu signal.Mutex
	client   sessionClient // nil until the first session expires
}

type sessionQueue struct {
	ids  []client.SessionID
	wake chan struct{}
}

func newSessionCleaner(n *node) *sessionCleaner {
	return &sessionCleaner{
		logger:  n.cfg.Logger,
		open:    func(ctx context.Context) (sessionClient, error) { return n.openClient(ctx) },
		pending: make(map[client.SessionID]struct{}),
		fresh:   sessionQueue{wake: make(chan struct{}, pendingWakes)},
		retries: sessionQueue{wake: make(chan struct{}, pendingWakes)},
	}
}

// add implements ranges.Config.EndSession.
func (s *sessionCleaner) add(session uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	id := client.SessionID(session)
	if _, known := s.pending[id]; !known && len(s.pending) < maxQueuedSessions {
		s.pending[id] = struct{}{}
		s.fresh.push(id)
	}
}

// push appends to the queue, and wakes a worker if the queue is not empty. REQUIRES: the cleaner's
// mutex.
func (q *sessionQueue) push(ids ...client.SessionID) {
	if q.ids = append(q.ids, ids...); len(q.ids) == 0 {
		q.ids = nil
		return
	}
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

func (s *sessionCleaner) run(ctx context.Context) error {
	var queues sync.WaitGroup
	queues.Go(func() { s.serve(ctx, &s.fresh, batchWorkers, cleanupBatch, batchTimeout) })
	queues.Go(func() { s.serve(ctx, &s.retries, retryWorkers, 1, cleanupTimeout) })
	queues.Wait()
	if s.client != nil {
		_ = s.client.Close()
	}
	return nil
}

// serve runs the workers of a queue. While all workers are busy, sessions accumulate in the queue,
// so batches get larger under load.
func (s *sessionCleaner) serve(
	ctx context.Context, q *sessionQueue, workers, size int, timeout time.Duration,
) {
	var running sync.WaitGroup
	for range workers {
		running.Go(func() {
			for {
				select {
				case <-ctx.Done():
					return
				case <-q.wake:
					s.clean(ctx, q, s.take(q, size), timeout)
				}
			}
		})
	}
	running.Wait()
}

// take removes up to size sessions from a queue, and wakes another worker for the rest.
func (s *sessionCleaner) take(q *sessionQueue, size int) []client.SessionID {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := min(size, len(q.ids))
	batch := q.ids[:n:n]
	q.ids = q.ids[n:]
	q.push()
	return batch
}

func (s *sessionCleaner) clean(
	ctx context.Context, from *sessionQueue, batch []client.SessionID, timeout time.Duration,
) {
	if len(batch) == 0 { // another worker emptied the queue
		return
	}
	try, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := s.connect(try)
	if err == nil {
		err = c.CleanUpSessions(try, batch)
	}
	if err != nil && from == &s.retries && ctx.Err() == nil {
		s.logger.Warn("cannot delete the keys of an expired session; retrying within a minute",
			"session", batch[0], "error", err)
	}
	if err != nil && len(batch) > 1 && c != nil {
		var singles sync.WaitGroup
		for i := range batch {
			singles.Go(func() { s.clean(ctx, from, batch[i:i+1], singleTimeout) })
		}
		singles.Wait()
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil && from == &s.fresh {
		s.retries.push(batch...)
		return
	}
	for _, id := range batch {
		delete(s.pending, id)
	}
	if len(s.pending) == 0 {
		s.pending = make(map[client.SessionID]struct{}) // maps do not shrink
	}
}

// connect opens the client on first use: on most nodes no session ever expires.
func (s *sessionCleaner) connect(ctx context.Context) (sessionClient, error) {
	s.clientMu.Lock()
	defer s.clientMu.Unlock()
	if s.client == nil {
		c, err := s.open(ctx)
		if err != nil {
			return nil, err
		}
		s.client = c
	}
	return s.client, nil
}
