package api

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// watchMemory reserves what a watch buffers. Changes for which there is no memory are dropped. The
// watch then waits for it, and resumes.
//
// A watch also drops changes that it cannot send for a while, if other calls wait for memory. They
// may be waiting for a lost range, which is no reason to close the client's connection.
type watchMemory struct {
	claim   *membudget.Claim
	timeout func(bytes int) time.Duration // how long the watch may hold memory without progress

	mu                sync.Mutex
	reserved, refused int
	// awaited is kept until changes have been sent, or two watches could take turns at failing.
	awaited int
	stall   *time.Timer
}

// attempt calls follow, which runs the embedded client's watch. It returns nil if the watch should
// resume.
func (m *watchMemory) attempt(ctx context.Context, follow func(context.Context) error) error {
	running, yield := context.WithCancel(ctx)
	m.mu.Lock()
	m.stall = time.AfterFunc(m.timeout(m.reserved), func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.reserved > membudget.Small && m.claim.Conn().Budget().Scarce() {
			yield()
		} else if running.Err() == nil {
			m.expectProgress()
		}
	})
	m.mu.Unlock()
	err := follow(running)
	yielded := running.Err() != nil && ctx.Err() == nil && errors.Is(err, context.Canceled)
	yield()

	m.mu.Lock()
	m.stall.Stop()
	// What was refused may have been only the first part of a version.
	n := max(min(2*m.refused, m.claim.Conn().Budget().Largest()), m.refused)
	m.reserved, m.awaited, m.refused = n, n, 0
	m.mu.Unlock()
	if yielded || n > 0 && errors.Is(err, client.ErrUnavailable) {
		m.claim.Set(0)
		return m.claim.Wait(ctx, n)
	}
	return err
}

// reserve implements core.Watch.Reserve.
func (m *watchMemory) reserve(n int) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	n = max(n, m.awaited)
	if n <= m.reserved {
		m.claim.Add(n - m.reserved)
	} else if m.claim.TryGrow(n-m.reserved) != nil {
		m.refused = n
		return false
	}
	m.reserved = n
	m.expectProgress()
	return true
}

func (m *watchMemory) expectProgress() {
	if m.reserved > membudget.Small {
		m.stall.Reset(m.timeout(m.reserved))
	}
}

// sent records that a batch has been sent.
func (m *watchMemory) sent(events int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if events > 0 {
		m.awaited = 0
		m.expectProgress()
	}
}
