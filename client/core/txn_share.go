package core

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// mayShare reports whether the commit's additions may share their locks (proto/kv/additions.go).
//
// A commit that does nothing but add to one counter may not. That is how clients of the public API
// increment, and they read the sum at the commit's version. No other addition may share that
// version, and it must follow all that have been acknowledged.
func (m *commit) mayShare() bool {
	if m.core.version < version.SharedLocks ||
		!slices.ContainsFunc(m.ops, func(o kv.Op) bool { return o.Shareable() }) {
		return false
	}
	isOther := func(o kv.Op) bool { return !kv.IsRequestRecord(o.Key) }
	first := slices.IndexFunc(m.ops, isOther)
	return len(m.Reads) > 0 || slices.ContainsFunc(m.ops[first+1:], isOther)
}

// sharingFlags returns the flags for the commit's next batch, lock request or commit request.
func (m *commit) sharingFlags() uint8 {
	switch {
	case m.joins:
		return kv.FlagShare | kv.FlagJoin
	case m.Shared:
		return kv.FlagShare
	}
	return 0
}

// noteCrossRange handles a node's refusal to write ops[from:to] without locks.
func (m *commit) noteCrossRange(r *kv.Response, from, to int) {
	if r.MetSharedCounter() {
		m.joins = true
		return
	}
	m.distrust(from, to)
}
