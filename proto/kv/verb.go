package kv

import (
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Verb says what a request does.
type Verb uint8

// The verbs. Numbers are part of the protocol; an unknown verb fails its
// request, not the stream.
const (
	VerbGet            Verb = 1
	VerbPut            Verb = 2
	VerbDelete         Verb = 3
	VerbCompareAndSwap Verb = 4 // compares per Expect, then writes Value (or deletes: FlagDelete)
	VerbScan           Verb = 5 // [Key, End) at Timestamp (0: the leader fixes it), both ways
	VerbDeleteRange    Verb = 6 // a page of [Key, End): keys whose newest version is <= Timestamp
	VerbAtomic         Verb = 7 // Ops, all in one range, all or nothing
	VerbReadTimestamp  Verb = 8 // the leader's timestamp for scans and range deletions; a read

	// Steps of a transaction over several ranges; package ranges (txn.go) has the protocol.
	VerbLock    Verb = 9  // Ops become locks, if their comparisons hold
	VerbRefresh Verb = 10 // is there nothing above ExpectedVersion, and no lock? Moves the clock
	VerbDecide  Verb = 11 // asks for a word at the anchor, Ops[0]; the first one counts
	VerbResolve Verb = 12 // the range's locks become versions, or go
	// VerbReserve stands in line for Key, or for all of Checks, so that the next run with this
	// Ticket is first. With More the places from ResumeKey on are in other ranges.
	VerbReserve Verb = 13

	VerbAdd Verb = 14 // adds Value to the number at the key, both in decimal digits

	// VerbCommit is an atomic batch that commits a transaction whose other keys are locked.
	VerbCommit Verb = 15

	// VerbKeepAlive asks whether the session at Key is there, and has it stay for Limit more
	// milliseconds.
	VerbKeepAlive Verb = 16

	// VerbRun runs the program Value in the keyspace whose head is Key, and VerbAsk answers a
	// question about it (keyspace.go). Package ranges/program says what programs are.
	VerbRun Verb = 17
	VerbAsk Verb = 18

	// VerbHeartbeat says that the commit with this Identity and Ticket is alive for Limit more
	// milliseconds. Any replica of Key accepts it, on behalf of all replicas on its node.
	VerbHeartbeat Verb = 19

	verbCount = int(VerbHeartbeat) + 1 // with 0, which stands for unknown ones
)

// Keys says which keys a request is for.
type Keys uint8

// Which keys a request is for.
const (
	OneKey       Keys = iota // Key
	Span                     // [Key, End)
	KeyAndSpan               // Key; and all up to End, if there is one
	KeysOfOps                // those of Ops, Checks, Anchor and Others; Key only routes it
	KeyAndChecks             // Key and Checks
)

// verbs says what is common to all requests of a verb. How a node carries it out stands in
// package ranges (verbs.go), how the cluster of tests does in client/internal/model.
//
//lint:allow package-var table: the verbs of the protocol
var verbs = [verbCount]struct {
	name string // of logs and metrics
	read bool   // writes nothing: it needs no identity, and may be asked again at will
	step bool   // of a transaction, which has one identity for all of them: asked again, a node
	keys Keys   // says the same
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
	VerbRefresh:        {name: "refresh", read: true, keys: KeyAndSpan},
	VerbDecide:         {name: "decide", step: true, keys: KeysOfOps},
	VerbResolve:        {name: "resolve", step: true},
	VerbReserve:        {name: "reserve", step: true, keys: KeyAndChecks},
	VerbAdd:            {name: "add"},
	VerbCommit:         {name: "commit", keys: KeysOfOps},
	VerbKeepAlive:      {name: "keep-alive", read: true},
	VerbRun:            {name: "run"},
	VerbAsk:            {name: "ask", read: true},
	VerbHeartbeat:      {name: "heartbeat", step: true},
}

// StopsBatches, as the Limit of a VerbDecide, asks for an abort that stops a late VerbAtomic, too.
// As the Count of the answer it says that it does, whichever node leads then.
const StopsBatches = 1

// WasAborted, as the Count of a CodeLocked, says that the transaction already has an abort record.
const WasAborted = 1

// ExactIn is the Count of the response to a get with FlagInstant, or to a scan, whose timestamp the
// leader has fixed while its range had no locks. The timestamp then separates earlier from later
// writes in the whole range, which has this generation. Otherwise Count is 0.
func ExactIn(generation ids.Generation) uint32 { return uint32(generation) | 1<<31 }

// Verbs returns all verbs, in order of their numbers.
func Verbs() []Verb {
	all := make([]Verb, 0, verbCount-1)
	for v := VerbGet; v.Known(); v++ {
		all = append(all, v)
	}
	return all
}

// Known reports whether this program knows the verb.
func (v Verb) Known() bool { return v != 0 && int(v) < verbCount }

// Reads reports whether the verb writes nothing.
func (v Verb) Reads() bool { return v.Known() && verbs[v].read }

// Repeats reports whether a request of the verb may be asked again at will, whatever became of
// earlier attempts: because it writes nothing, or because the first attempt settles the answer to
// all others.
func (v Verb) Repeats() bool { return v.Known() && (verbs[v].read || verbs[v].step) }

// Keys says which keys a request is for.
func (v Verb) Keys() Keys {
	if !v.Known() {
		return OneKey
	}
	return verbs[v].keys
}

// String returns the verb as logs and metrics name it; an unknown one is
// "verb(99)".
func (v Verb) String() string {
	if !v.Known() {
		return "verb(" + strconv.Itoa(int(v)) + ")"
	}
	return verbs[v].name
}

// Urgent reports whether others wait for a request, perhaps the very ones that are on the way:
// those of a transaction that holds locks, and signs of life. They are few, and pass windows and
// rates.
func (r *Request) Urgent() bool {
	switch r.Verb {
	case VerbRefresh, VerbDecide, VerbResolve, VerbKeepAlive, VerbHeartbeat:
		return true
	case VerbCommit:
		return len(r.Others) > 0
	case VerbReserve:
		return r.Flags&FlagDone != 0 // it gives its place back
	}
	return false
}
