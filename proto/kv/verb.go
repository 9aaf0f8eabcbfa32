package kv

import (
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Verb is the operation of a request.
type Verb uint8

// The verbs. Numbers are part of the protocol; an unknown verb fails its
// request, not the stream.
const (
	VerbGet            Verb = 1
	VerbPut            Verb = 2
	VerbDelete         Verb = 3
	VerbCompareAndSwap Verb = 4 // compares per Expect, then writes Value (or deletes: FlagDelete)
	// reads [Key, End) in either direction at Timestamp (if 0, the leader picks one)
	VerbScan Verb = 5
	// deletes one page of the keys in [Key, End) whose newest version is <= Timestamp
	VerbDeleteRange   Verb = 6
	VerbAtomic        Verb = 7 // applies Ops atomically; all keys must be in one range
	VerbReadTimestamp Verb = 8 // returns the leader's timestamp, for scans and range deletions

	// Steps of the two-phase commit across ranges. Package ranges describes the protocol.
	VerbLock    Verb = 9  // prepare: turns Ops into locks if their conditions hold
	VerbRefresh Verb = 10 // validates reads and advances the clock; see MaxRefreshChecks
	VerbDecide  Verb = 11 // writes a commit or abort record at the anchor, Ops[0]; the first wins
	VerbResolve Verb = 12 // commits or removes the range's locks
	// VerbReserve joins the wait queue for Key, or for all of Checks, so that the next attempt with
	// this Ticket goes first. If More is set, the keys from ResumeKey on are in other ranges.
	// Value has one byte for each check; see ReserveShared and ReserveBlind.
	VerbReserve Verb = 13

	VerbAdd Verb = 14 // adds Value to the counter at Key; both are decimal integers

	// VerbCommit is an atomic batch that commits a transaction whose other keys are locked.
	VerbCommit Verb = 15

	// VerbKeepAlive checks that the session at Key exists, and extends it by Limit milliseconds.
	VerbKeepAlive Verb = 16

	// VerbRun executes the procedure in Value on the keyspace whose head is Key, and VerbAsk runs a
	// read-only query on it. See keyspace.go and package ranges/procedure.
	VerbRun Verb = 17
	VerbAsk Verb = 18

	// VerbHeartbeat keeps the commit with this Identity and Ticket alive for Limit more
	// milliseconds. Any replica of Key accepts it, on behalf of all replicas on its node.
	VerbHeartbeat Verb = 19

	// VerbExport reads a page of rows or versions, and VerbIngest writes a page of rows. See
	// bulk.go.
	VerbExport Verb = 20
	VerbIngest Verb = 21

	// VerbQueryLock reports whether a transaction has a staged lock on Key; see staging.go.
	VerbQueryLock Verb = 22

	// VerbNodeTimestamp is VerbReadTimestamp for all ranges in [Key, End) that the node leads. The
	// response has the highest timestamp, and a row for each span [Key, Value) that it holds for.
	// If More is set, the node has not examined the keys from ResumeKey on. With FlagBrief it
	// omits the keys of old locks, instead of waiting for them.
	VerbNodeTimestamp Verb = 23

	// VerbAbortRequest decides a request with a single-use ID; see SingleUse.Abort.
	VerbAbortRequest Verb = 24
	// VerbMode gives the range of Key the metapb.RangeMode in Value, once its locks are resolved.
	// The response has a timestamp above all that the range served before, and its end, up to End,
	// as ResumeKey. Without a Value, the response has the range's mode, and nothing changes.
	VerbMode Verb = 25

	// VerbNodeRead gets the keys and checks the spans in Checks, in any of the node's ranges. With
	// FlagKeysOnly it only checks the keys too. See quiet.go.
	VerbNodeRead Verb = 26
	// VerbCollectClocks returns a view's snapshot, or a part of it; see ClocksMode.
	VerbCollectClocks Verb = 27
	// VerbChooseSnapshot makes the node run rounds for a client that is too distant for a hold. The
	// response's Timestamp was current for Checks at a moment during the request. The request's
	// Timestamp is the age. After CodeLocked, the client may try again.
	VerbChooseSnapshot Verb = 28

	verbCount = int(VerbChooseSnapshot) + 1 // includes 0, which stands for unknown verbs
)

// Keys specifies which fields of a request hold its keys.
type Keys uint8

// The key layouts.
const (
	OneKey        Keys = iota // Key
	Span                      // [Key, End)
	KeyAndSpan                // Key, or [Key, End) if End is set
	KeysOfOps                 // Ops, Checks, Anchor and Others; Key is only for routing
	KeyAndChecks              // Key and Checks
	SpanAndChecks             // as KeyAndSpan, and Checks
)

// verbs holds the properties of each verb. Package ranges implements the verbs for nodes, and
// client/internal/model implements them for the fake cluster.
var verbs = [verbCount]struct {
	name string // for logs and metrics
	read bool   // read-only: needs no write ID and can always be retried
	step bool   // idempotent, so it gets no write ID of its own; a transaction's steps share one
	keys Keys
}{
	VerbGet:            {name: "get", read: true},
	VerbPut:            {name: "put"},
	VerbDelete:         {name: "delete"},
	VerbCompareAndSwap: {name: "compare-and-swap"},
	VerbScan:           {name: "scan", read: true, keys: Span},
	VerbDeleteRange:    {name: "delete-range", keys: Span},
	VerbAtomic:         {name: "atomic", keys: KeysOfOps},
	VerbReadTimestamp:  {name: "read-timestamp", read: true, keys: KeyAndSpan},
	VerbLock:           {name: "lock", step: true, keys: KeysOfOps},
	VerbRefresh:        {name: "refresh", read: true, keys: SpanAndChecks},
	VerbDecide:         {name: "decide", step: true, keys: KeysOfOps},
	VerbResolve:        {name: "resolve", step: true},
	VerbReserve:        {name: "reserve", step: true, keys: KeyAndChecks},
	VerbAdd:            {name: "add"},
	VerbCommit:         {name: "commit", keys: KeysOfOps},
	VerbKeepAlive:      {name: "keep-alive", read: true},
	VerbRun:            {name: "run"},
	VerbAsk:            {name: "ask", read: true},
	VerbHeartbeat:      {name: "heartbeat", step: true},
	VerbExport:         {name: "export", read: true, keys: Span},
	VerbIngest:         {name: "ingest", step: true, keys: Span},
	VerbQueryLock:      {name: "query-lock", step: true},
	VerbNodeTimestamp:  {name: "node-timestamp", read: true, keys: Span},
	VerbAbortRequest:   {name: "abort-request", read: true},
	VerbMode:           {name: "mode", step: true, keys: Span},
	VerbNodeRead:       {name: "node-read", read: true, keys: KeyAndChecks},
	VerbCollectClocks:  {name: "collect-clocks", read: true},
	VerbChooseSnapshot: {name: "choose-snapshot", read: true, keys: KeyAndChecks},
}

// MaxRefreshChecks limits the Checks of a VerbRefresh request.
//
// A refresh fails if Key, or [Key, End), has a lock or a version above ExpectedVersion. It then
// does the same for Checks, up to the first that is not in the range, and its response's Count
// tells how many of those it has validated. On a conflict, Operation is 1 for Key and i+2 for
// Checks[i].
const MaxRefreshChecks = 1024

// StopsBatches, as the Limit of a VerbDecide request, asks for an abort record that also blocks a
// VerbAtomic request that arrives late. Clients of release 0.7.0 expect it as the Count of the
// response too.
const StopsBatches = 1

// ReserveShared, as byte i of a VerbReserve request's Value, means that the transaction only reads
// Checks[i], so other readers need not wait.
const ReserveShared = 1

// ReserveBlind is like ReserveShared for a key that the transaction writes without a condition or a
// lock, so other such writers need not wait.
const ReserveBlind = 2

// ByMode, as the Count of a CodeReadOnly response, means that the cause is the cluster's mode.
const ByMode = 1

// ByQuota, as the Count of a CodeReadOnly response, means that a prefix has reached its quota.
const ByQuota = 2

// RetryNever, as the RetryAfterMillis of such a response, means that another cluster is the
// primary. Clients that do not know this fail the call too, because CodeReadOnly is final.
const RetryNever = 1<<32 - 1

// WasAborted is a value for the Count of a CodeLocked response. It means that the transaction
// already has an abort record.
const WasAborted = 1

// ExactIn returns the Count that marks a read's timestamp as exact for a range with the given
// generation. A leader sets it in the response to a scan, or a get with FlagInstant, if it picked
// the timestamp while the range had no locks. All earlier writes to the range are then at or below
// the timestamp, and all later ones above it. A dormant replica sets it too. Otherwise Count is 0.
func ExactIn(generation ids.Generation) uint32 { return uint32(generation) | 1<<31 }

// Verbs returns all verbs in numeric order.
func Verbs() []Verb {
	all := make([]Verb, 0, verbCount-1)
	for v := VerbGet; v.Known(); v++ {
		all = append(all, v)
	}
	return all
}

// Known reports whether this release supports the verb.
func (v Verb) Known() bool { return v != 0 && int(v) < verbCount }

// Reads reports whether the verb is read-only.
func (v Verb) Reads() bool { return v.Known() && verbs[v].read }

// Repeats reports whether a request with this verb can always be retried, because it is read-only
// or because retries return the result of the first attempt.
func (v Verb) Repeats() bool { return v.Known() && (verbs[v].read || verbs[v].step) }

// Keys specifies which fields of a request hold its keys.
func (v Verb) Keys() Keys {
	if !v.Known() {
		return OneKey
	}
	return verbs[v].keys
}

// String returns the name used in logs and metrics, such as "verb(99)" for an unknown verb.
func (v Verb) String() string {
	if !v.Known() {
		return "verb(" + strconv.Itoa(int(v)) + ")"
	}
	return verbs[v].name
}

// Urgent reports whether other requests, including ones already in flight, may be blocked until
// this one completes. That applies to keep-alives and to the steps of a transaction that holds
// locks. Urgent requests are rare, and bypass flow control and rate limits.
func (r *Request) Urgent() bool {
	switch r.Verb {
	case VerbRefresh, VerbDecide, VerbResolve, VerbQueryLock, VerbKeepAlive, VerbHeartbeat:
		return true
	case VerbCommit:
		return len(r.Others) > 0
	case VerbReserve:
		return r.Flags&FlagDone != 0 // releases a reservation
	}
	return false
}
