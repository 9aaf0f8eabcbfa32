package signal

import "sync"

// Mutex is a lock that may be held across a network call. A wait for a sync.Mutex stops the fake
// clock of testing/synctest, so that call would never return in a test. The zero value is unlocked.
type Mutex struct {
	mu       sync.Mutex
	released sync.Cond
	held     bool
}

// Lock waits until the mutex is free, and takes it.
func (m *Mutex) Lock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.released.L == nil {
		m.released.L = &m.mu
	}
	for m.held {
		m.released.Wait()
	}
	m.held = true
}

// Unlock frees the mutex.
func (m *Mutex) Unlock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.held = false
	m.released.Signal()
}
