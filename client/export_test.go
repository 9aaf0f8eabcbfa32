package client

import (
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// ForgetKeys clears the client's record of a session's attached keys, as if commit responses had
// been lost.
func (s *Session) ForgetKeys() {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.keys)
}

// Outlive sets a transaction's snapshot to one that has been garbage collected, as if its function
// had run for longer than the GC window.
func (tx *Tx) Outlive() { tx.fix(1) }

// TraceSnapshots records the transaction's snapshot, once it has one, whenever it consults the
// client's core. The returned function adds the current snapshot and returns the list.
func (tx *Tx) TraceSnapshots() func() []hlc.Timestamp {
	env := &snapshotTracer{Env: tx.c.env, tx: tx}
	tx.c = &txnRunner{env: env, clientID: tx.c.clientID}
	return func() []hlc.Timestamp { return append(env.seen, tx.currentSnapshot()) }
}

type snapshotTracer struct {
	plumbing.Env
	tx   *Tx
	seen []hlc.Timestamp
}

func (e *snapshotTracer) WithCore(f func(*core.Core, time.Duration)) {
	if at := e.tx.currentSnapshot(); at != 0 {
		e.seen = append(e.seen, at)
	}
	// Advance the time, so that a snapshot chosen by the client differs from one chosen by a
	// leader.
	e.Env.WithCore(func(k *core.Core, now time.Duration) { f(k, now+2*time.Millisecond) })
}
