// Package kv defines the protocol between clients and nodes on the batch stream: requests,
// responses, and the hand-written codec of their frames.
//
// A client opens one bidirectional stream per node. The first frame each way is a Hello. Then
// frames of requests go one way and frames of responses the other. A response names its request by
// ID, and responses may arrive in any order. Every frame carries a stamp of the hybrid logical
// clock, which the receiver adopts before it handles any part of the frame.
//
// Keys here are internal keys: a user's key has the prefix UserPrefix. The client adds and removes
// the prefix; a node refuses other keys from clients, except those of sessions (session.go).
//
// Memory: a decoded request or response aliases the bytes of the frame, which the decoder hands
// over. Nothing writes to them afterwards, and the garbage collector frees them with the last
// alias.
package kv

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// The internal keyspace. Everything below SystemPrefix is local to a node and
// never routed.
const (
	SystemPrefix = 0x10 // range 1: [0x10, 0x20); see also SessionPrefix
	UserPrefix   = 0x20 // range 2 at first: [0x20, 0x21)
	EndPrefix    = 0x21
)

// Limits. Sizes nest: value < entry < frame < uncommitted budget.
const (
	MaxKeyBytes          = 65535    // of a user's key
	DefaultMaxValueBytes = 8 << 20  // flag of a node
	MaxFrameBytes        = 32 << 20 // of an encoded frame
	MaxScanBytes         = 4 << 20  // of one page
	MaxScanLimit         = 10_000   // rows of one page
	MaxAtomicOps         = 1024
)

// FutureVersion is how far ahead of a node's clock a version must lie for no node to have issued
// it, even if some clock is wrong.
const FutureVersion = time.Hour

// Expect says what a compare-and-swap compares with.
type Expect uint8

// What a compare-and-swap compares with.
const (
	ExpectNothing Expect = 0 // no comparison (puts and deletes in Ops)
	ExpectAbsent  Expect = 1 // the key must not exist
	ExpectValue   Expect = 2 // the value must be byte-equal to Expected
	ExpectVersion Expect = 3 // the newest version must be ExpectedVersion
	ExpectExists  Expect = 4 // the key must exist
	// ExpectUnchanged: the key must have no version above ExpectedVersion, which is none of the
	// key's but an instant at which it was read.
	ExpectUnchanged Expect = 5
)

// Flags of a request.
const (
	FlagDelete   = 1 << 0 // compare-and-swap or op deletes instead of writing Value
	FlagReverse  = 1 << 1 // scan from End down to Key
	FlagKeysOnly = 1 << 2 // scan without values
	FlagCommit   = 1 << 3 // decide, resolve: the transaction commits at Timestamp
	FlagInstant  = 1 << 4 // get: Response.Instant says at which instant it was read
	FlagDone     = 1 << 5 // resolve: all other ranges have resolved, the record can go
	// FlagAnyCopy: get, scan: any replica may answer that has everything up to Timestamp. The
	// client takes the flag to the leader only after a replica has refused.
	FlagAnyCopy = 1 << 6
	// FlagBrief: reserve: for a moment only. Nodes also set it for callers who may not write there.
	FlagBrief = 1 << 7
	// FlagCreate: run: make the keyspace first if there is none.
	FlagCreate = FlagInstant
	// FlagParts: watch: the client takes a large response in parts.
	FlagParts = FlagInstant
)

// Identity identifies a write permanently, so that it applies only once, regardless of which
// attempt arrives first or last. Floor is a timestamp of a server that the client had received
// before the first attempt; the versions of the write are above it.
type Identity struct {
	Client    uint64 // random, drawn when the client opens; 0: none
	Sequence  uint64 // of the client's calls
	Operation uint32 // within the call (index in an atomic batch is added by the server)
	Floor     hlc.Timestamp
}

// Op is one write of an atomic batch.
type Op struct {
	Key             []byte
	Value           []byte
	Expected        []byte
	ExpectedVersion hlc.Timestamp
	Expect          Expect
	Delete          bool
}

// Check is a key, or all keys of [Key, End), that must have no version above an instant.
type Check struct{ Key, End []byte }

// MaxTurn is for how long others wait at most for a transaction whose turn it is (VerbReserve).
const MaxTurn = 5 * time.Second

// MaxHeartbeatTTL bounds how long one VerbHeartbeat keeps a transaction alive.
const MaxHeartbeatTTL = 10 * time.Second

// TicketClient are the bits of a ticket that all tickets of a client share.
const TicketClient = ^uint64(1<<24 - 1)

// Request is one operation.
type Request struct {
	ID              uint64 // unique on its stream
	Verb            Verb
	Flags           uint8
	Expect          Expect
	Identity        Identity      // writes only
	Timestamp       hlc.Timestamp // reads and range deletions; 0: the leader fixes one
	ExpectedVersion hlc.Timestamp
	Limit           uint32 // rows; 0: MaxScanLimit
	Key             []byte
	End             []byte
	Value           []byte
	Expected        []byte
	Ops             []Op
	Anchor          []byte   // lock: the key beside which the transaction's outcome will stand
	Checks          []Check  // atomic: what must have no version above ExpectedVersion
	Ticket          uint64   // of a transaction that runs again: its reservations let it pass
	Others          [][]byte // commit: a locked key of each other range with locks
}

// Code is the result of a request.
type Code uint8

// The codes. "Not applied" means that this attempt was not applied and never will be.
const (
	CodeOK             Code = 0
	CodeNotFound       Code = 1  // get: no such key
	CodeConflict       Code = 2  // compare failed; Value, Found and Timestamp say what is there
	CodeNotLeader      Code = 3  // Leader says who may be; MaybeApplied says if the outcome is open
	CodeWrongRange     Code = 4  // key outside the range, or not on this node; see Descriptors
	CodeUnavailable    Code = 5  // not now (no quorum, clock bound): retry after RetryAfterMillis
	CodeOverloaded     Code = 6  // refused before evaluation: retry after RetryAfterMillis
	CodeUnknownOutcome Code = 7  // cannot be known any more
	CodeCrossRange     Code = 8  // atomic batch spans ranges
	CodeInvalid        Code = 9  // the request is wrong; Message says how
	CodeTooLarge       Code = 10 // key, value or batch above its limit
	CodeReadOnly       Code = 11 // the node's disk is nearly full
	CodeBelowThreshold Code = 12 // timestamp at or below the garbage collection threshold
	CodeInternal       Code = 13 // a defect; Message has details
	CodeUnknownVerb    Code = 14
	CodeLocked         Code = 15 // lock, refresh: another transaction is first; run again
	CodeDenied         Code = 16 // the caller has no right to do that; Message says more
)

// KeyValue is one row of a scan.
type KeyValue struct {
	Key     []byte
	Value   []byte
	Version hlc.Timestamp
}

// Response answers one request.
type Response struct {
	ID               uint64
	Code             Code
	Found            bool // get, conflict: a value is there
	More             bool // scan, range deletion: resume at ResumeKey
	MaybeApplied     bool // with NotLeader, Unavailable: the attempt may still apply
	Leader           ids.NodeID
	RetryAfterMillis uint32
	Count            uint32        // range deletion: keys deleted by this page; also see verb.go
	Operation        uint32        // refusals: which of Ops it is about, from 1; 0: no one
	Timestamp        hlc.Timestamp // version written, version read, or timestamp of the scan
	Value            []byte
	ResumeKey        []byte // scan forward: next key; reverse: exclusive end of the rest
	Rows             []KeyValue
	Descriptors      [][]byte // marshalled metapb.RangeDescriptor
	Message          string
	Instant          hlc.Timestamp // with FlagInstant: the timestamp at which the get was read
}
