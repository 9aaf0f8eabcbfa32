package kv

import "github.com/flotilla-kv/flotilla/internal/hlc"

// SetCommitLimit stores the result of CommitLimit in the response to a lock request. It uses
// Instant.
func (r *Response) SetCommitLimit(expiry int64) {
	switch expiry {
	case r.Expiry:
		r.Instant = 0
	case 0:
		r.Instant = noCommitLimit
	default:
		r.Instant = hlc.New(expiry, 0)
	}
}

// noCommitLimit is a timestamp that is set, but whose wall time is 0.
const noCommitLimit hlc.Timestamp = 1

// CommitLimit returns the earliest expiry among the locked values that the transaction depends on,
// or 0. The transaction must commit below it. Expiry also covers the values that it only replaces.
func (r *Response) CommitLimit() int64 {
	if r.Instant == 0 {
		return r.Expiry
	}
	return r.Instant.Wall()
}
