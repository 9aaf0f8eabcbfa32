package kv

// A round reads keys and spans of many ranges at one Timestamp. Each get, scan, refresh and
// VerbNodeRead of it carries in Since a stamp that its node had sent before the round began. The
// response is Quiet if the keys have not changed since then. If all responses are, the snapshot is
// strictly serializable; ranges/read_quiet.go has the argument. A refresh with Since validates from
// that stamp on, so a conflict also means that it is not quiet.
//
// Otherwise the client holds the keys and repeats the round. A hold is a brief reservation with an
// Age, and a request with Since and the hold's Ticket releases the keys and spans that it overlaps.
//
// Since, Age and VerbNodeRead need version.QuietReads. A client learns the cluster version from a
// node's Hello, and from Response.ClusterVersion if it rises later.

// FlagCheckPage limits the quiet check of a scan to its page. Without it, the check covers the
// request's whole span, which must lie in one range.
const FlagCheckPage = FlagDone

// FlagIgnoreExpiry makes keys quiet even if a value has expired since the stamp. No hold can stop
// that, so a client sets it once held rounds keep failing.
const FlagIgnoreExpiry = FlagCommit

// Limits of Request.Checks.
const (
	MaxNodeReadChecks = 1024
	MaxHoldChecks     = 1024
)

// IsHold reports whether the request asks for a hold.
func (r *Request) IsHold() bool {
	return r.Verb == VerbReserve && r.Age != 0 && r.Flags&(FlagBrief|FlagDone) == FlagBrief
}

// RefusedByHold reports whether an older hold has refused a transaction's write. The transaction
// may send the same commit again.
func (r *Response) RefusedByHold() bool { return r.Code == CodeLocked && r.RetryAfterMillis > 0 }

// The response to VerbNodeRead has these flags for each check, as a byte of Value. Unless the
// request has FlagKeysOnly, it also has a row without a key for each check.
const (
	// ReadServed is missing if the client must send a get or refresh instead, which reports why.
	ReadServed = 1 << iota
	ReadFound
	ReadQuiet
)

// NodeRead returns the response that a get would have had for Checks[i] of a VerbNodeRead request.
// A missing key has no Timestamp. A key or span that was only checked counts as missing.
func (r *Response) NodeRead(i int) (one Response, served bool) {
	if r.Code != CodeOK || i >= len(r.Value) || r.Value[i]&ReadServed == 0 {
		return one, false
	}
	one.Quiet = r.Value[i]&ReadQuiet != 0
	switch {
	case r.Value[i]&ReadFound == 0:
		one.Code = CodeNotFound
	case i < len(r.Rows):
		row := &r.Rows[i]
		one.Found, one.Value, one.Timestamp, one.Expiry = true, row.Value, row.Version, row.Expiry
	}
	return one, true
}
