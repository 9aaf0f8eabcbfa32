package kv

// FlagSpan makes VerbMode close or reopen a prefix. Value is then a metapb.ClosedSpan, Key lies
// within its prefix, and Timestamp is at or above its timestamps. Without a Value, the response's
// Value is a closed record that overlaps the request's span, if the range has one. It needs
// version.ClosedSpans.
const FlagSpan = FlagDelete

// MaxClosedPrefix limits the internal prefix of a closed span, in bytes.
const MaxClosedPrefix = 4 << 10

// ReadRefusedByRestore reports whether a closed span has refused a get or scan of user keys. The
// mode refuses those for good, or with CodeUnavailable.
func (r *Response) ReadRefusedByRestore() bool {
	return r.RefusedByMode() && r.RetryAfterMillis != RetryNever
}

// RestoreEpoch returns the epoch of the closed span into which an ingest writes, or 0.
func (r *Request) RestoreEpoch() uint64 {
	if r.Verb != VerbIngest {
		return 0
	}
	return r.Ticket
}
