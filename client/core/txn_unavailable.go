package core

import (
	"slices"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// While a commit waits for an unavailable range, its locks block keys of healthy ranges. Nodes
// cannot abort it if it is staged, or if the anchor range is the unavailable one. The coordinator
// therefore takes no locks while it knows that a written range has no leader, and gives up the
// locks that it has if the commit stalls.

// leaderless returns a key of each part whose range has no known leader.
func (m *commit) leaderless() (keys [][]byte) {
	for _, p := range m.parts {
		key := m.ops[p.from].Key
		if e := m.route(key); e != nil && (e.leader == 0 || e.gate != nil) {
			keys = append(keys, key)
		}
	}
	return keys
}

// awaitLeaders begins the commit again once the ranges of all keys have responded. REQUIRES: no
// lock request has been sent.
func (m *commit) awaitLeaders(keys [][]byte) {
	m.probed, m.parts, m.ops = true, nil, m.Writes
	left := len(keys)
	answered := func(r *kv.Response) {
		if r.Code == kv.CodeUnavailable { // the lock requests report any other error
			m.refuse(&kv.Response{Code: r.Code, Message: r.Message})
		}
		left--
		switch {
		case left > 0:
		case m.refused != nil:
			m.end(m.refused)
		default:
			m.begin()
		}
	}
	for _, key := range keys {
		m.call(kv.Request{Verb: kv.VerbReadTimestamp, Key: key}, m.Deadline, answered)
	}
}

// abortStalled gives up on a commit that makes no progress, so that it is retried.
func (m *commit) abortStalled() {
	if m.staging.open && m.pending > 0 || m.lacksLeader() {
		m.stalled = true
		m.giveUp()
	}
}

// lacksLeader reports whether the commit waits for a range without a leader, and cannot have been
// decided.
func (m *commit) lacksLeader() bool {
	gated := func(l *subrequest) bool { return l.gate != nil }
	for call := range m.calls {
		l, verb := &call.op.page, call.Request.Verb
		undecided := verb == kv.VerbLock || verb == kv.VerbRefresh ||
			verb == kv.VerbCommit && !l.unanswered()
		if undecided && (gated(l) || slices.ContainsFunc(call.op.pending, gated)) {
			return true
		}
	}
	return false
}
