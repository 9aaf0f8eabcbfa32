package client

import (
	"context"
	"errors"
	"runtime"
	"unsafe"
	"weak"
)

// dependents is what a session knows about its locks.
type dependents struct {
	// done holds their Done channels. Each is closed with the session, or earlier if its lock is
	// lost. A release does not close it, because the application would take that for a loss, and a
	// goroutine may go on waiting for it. The references are weak, so that a long session does not
	// retain a channel for every lock that it has released.
	done map[weakChannel]struct{}
	// keys are their keys. End deletes them even if an overwrite has detached them.
	keys map[string]struct{}
}

// weakChannel points to a channel's memory. A channel is such a pointer, but package weak does not
// accept it as one.
type weakChannel struct{ weak.Pointer[byte] }

func (w weakChannel) close() {
	if p := w.Value(); p != nil {
		close(*(*chan struct{})(unsafe.Pointer(&p)))
	}
}

// NewDependent returns a channel that is closed when the session ends, or by lose.
func (s internalSession) NewDependent() (_ <-chan struct{}, lose func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return s.done, func() {}
	}
	done := make(chan struct{})
	p := *(**byte)(unsafe.Pointer(&done))
	w := weakChannel{weak.Make(p)}
	if s.dependents.done == nil {
		s.dependents.done = make(map[weakChannel]struct{})
	}
	s.dependents.done[w] = struct{}{}
	runtime.AddCleanup(p, s.closeDependent, w)
	return done, func() { s.closeDependent(w) }
}

func (s *Session) closeDependent(w weakChannel) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, open := s.dependents.done[w]; open {
		delete(s.dependents.done, w)
		w.close()
	}
}

func (d *dependents) closeAll() {
	for w := range d.done {
		w.close()
	}
	d.done = nil
}

// DeleteOnEnd sets whether End deletes a key even if the key has been overwritten.
func (s internalSession) DeleteOnEnd(key []byte, on bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !on {
		delete(s.dependents.keys, string(key))
		return
	}
	if s.dependents.keys == nil {
		s.dependents.keys = make(map[string]struct{})
	}
	s.dependents.keys[string(key)] = struct{}{}
}

// deleteDependents follows the end of the session, so that a lock does not pass on before the
// session's other keys are gone. It skips the keys that were deleted with the session.
func (s *Session) deleteDependents(ctx context.Context, deleted [][]byte) error {
	var ops []Op
	s.mu.Lock()
	for _, key := range deleted {
		delete(s.dependents.keys, string(key))
	}
	for key := range s.dependents.keys {
		ops = append(ops, internalFuncs{}.DeleteLockOp([]byte(key)))
	}
	s.mu.Unlock()
	if len(ops) == 0 {
		return nil
	}
	for _, r := range s.c.Batch(ctx, ops) {
		if r.Err != nil {
			return r.Err
		}
	}
	return nil
}

// Probe sends an extra keep-alive, so that the session notices if it was ended.
func (s internalSession) Probe(ctx context.Context) {
	if err := s.c.txns.keepAlive(ctx, s.id, s.ttl); errors.Is(err, ErrSessionEnded) {
		s.ended(err)
	}
}
