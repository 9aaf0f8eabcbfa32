package kvservice

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// noteContention reports the key for which a request has waited, and the key that has made it fail.
// Unlike load, this includes the requests of nodes, which commit for clients of the public API.
func (p *pending) noteContention(r *kv.Response, now time.Duration) {
	rec := p.stream.k.cfg.Activity
	if blocked := p.trace.BlockedKey(); blocked != "" {
		if key, ok := userKey([]byte(blocked)); ok {
			rec.Waited(key, p.trace.Times(p.began, now, false)[reqtrace.LockWait])
		}
	}
	if r.Code == kv.CodeConflict || r.Code == kv.CodeLocked {
		if key, ok := userKey(conflictKey(p.request, r)); ok {
			rec.Conflicted(key)
		}
	}
}

// conflictKey returns the key that makes a client retry a commit, or nil if the refusal is about a
// span, a reader, or a condition whose failure is an ordinary answer.
func conflictKey(req *kv.Request, r *kv.Response) []byte {
	at := int(r.Operation) - 1
	switch req.Verb {
	case kv.VerbCompareAndSwap:
		if r.Code == kv.CodeConflict && lostRace(req.Expect) {
			return req.Key
		}
	case kv.VerbRefresh:
		if req.Timestamp <= req.TxnReadTimestamp() { // it validates a snapshot, not a commit
			return nil
		}
		if at == 0 && len(req.End) == 0 {
			return req.Key
		}
		if at > 0 && at <= len(req.Checks) && len(req.Checks[at-1].End) == 0 {
			return req.Checks[at-1].Key
		}
	case kv.VerbAtomic, kv.VerbLock, kv.VerbCommit:
		if r.Code == kv.CodeConflict && len(req.Ops) == 1 && len(req.Checks) == 0 {
			at = 0 // the response numbers only one of several keys
		}
		if at >= len(req.Ops) {
			return nthKey(req.Checks, at-len(req.Ops))
		}
		if at >= 0 && (r.Code == kv.CodeLocked || lostRace(req.Ops[at].Expect)) {
			return req.Ops[at].Key
		}
	}
	return nil
}

// lostRace reports whether the failure of a condition means that the key has changed since the
// client read it.
func lostRace(e kv.Expect) bool {
	return e == kv.ExpectUnchanged || e == kv.ExpectVersion || e == kv.ExpectValue
}

// nthKey returns the nth check that is not a span, or nil.
func nthKey(checks []kv.Check, n int) []byte {
	for _, c := range checks {
		if len(c.End) > 0 {
			continue
		}
		if n == 0 {
			return c.Key
		}
		n--
	}
	return nil
}
