package server

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// fakeSessions is a cluster in which the keys of one session cannot be deleted.
type fakeSessions struct {
	stuck   client.SessionID
	calls   atomic.Int64
	cleaned chan client.SessionID
}

func (f *fakeSessions) CleanUpSessions(_ context.Context, ids []client.SessionID) error {
	f.calls.Add(1)
	if slices.Contains(ids, f.stuck) {
		return errors.New("locked")
	}
	for _, id := range ids {
		f.cleaned <- id
	}
	return nil
}

func (f *fakeSessions) Close() error { return nil }

// The retry workers do not run here, as if they were all waiting for an unavailable range.
func TestSessionCleanupDoesNotQueueBehindStuckSessions(t *testing.T) {
	t.Parallel()
	cluster := &fakeSessions{stuck: 2, cleaned: make(chan client.SessionID, 3)}
	s := newSessionCleaner(&node{cfg: &Config{Logger: slog.New(slog.DiscardHandler)}})
	s.open = func(context.Context) (sessionClient, error) { return cluster, nil }
	s.clean(t.Context(), &s.fresh, []client.SessionID{1, 2, 3}, wait.Timeout)
	if len(cluster.cleaned) != 2 || !slices.Equal(s.retries.ids, []client.SessionID{2}) {
		t.Errorf("%d sessions are cleaned up, and %v wait", len(cluster.cleaned), s.retries.ids)
	}
}

func TestTheKeysOfManyExpiredSessionsAreDeletedInBatches(t *testing.T) {
	t.Parallel()
	const sessions = 10_000
	cluster := &fakeSessions{stuck: 5, cleaned: make(chan client.SessionID, 2*sessions)}
	s := newSessionCleaner(&node{cfg: &Config{Logger: slog.New(slog.DiscardHandler)}})
	s.open = func(context.Context) (sessionClient, error) { return cluster, nil }
	for i := range uint64(2 * sessions) { // leaders keep reporting a session until its keys are deleted
		s.add(i % sessions)
	}
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- s.run(ctx) }()
	for seen := map[client.SessionID]bool{}; len(seen) < sessions-1; {
		select {
		case id := <-cluster.cleaned:
			if seen[id] {
				t.Fatalf("session %v is cleaned up twice", id)
			}
			seen[id] = true
		case <-ctx.Done():
			t.Fatalf("only %d sessions are cleaned up", len(seen))
		}
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
	// Only the batch of the stuck session is retried one by one, and then that session again.
	if calls, want := cluster.calls.Load(), int64(sessions/cleanupBatch+1+cleanupBatch+1); calls > want {
		t.Errorf("%d calls, want at most %d", calls, want)
	}
}
