// Package kv defines the protocol between clients and nodes on the batch and watch streams:
// requests, responses, and the hand-written codec for their frames.
//
// A client opens one bidirectional batch stream per node. The first frame in each direction is a
// Hello. After that, the client sends request frames and the node sends response frames. A response
// refers to its request by ID, and responses may arrive in any order. Every frame carries a stamp
// from the hybrid logical clock, which the receiver adopts before it handles the frame.
//
// All keys in this package are internal keys, in which user keys have the prefix UserPrefix. The
// client adds and removes the prefix. A node rejects other keys from clients, except for session
// keys (session.go) and, from nodes and administrators, keyspaces (keyspace.go) and exports.
//
// A decoded request or response aliases the bytes of its frame, which must not be modified
// afterwards.
package kv

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// Internal key prefixes. Keys below SystemPrefix are local to a node and never routed.
const (
	SystemPrefix = 0x10 // range 1: [0x10, 0x20); see also SessionPrefix
	UserPrefix   = 0x20 // initially range 2: [0x20, 0x21)
	EndPrefix    = 0x21
)

// Size limits. They nest: value < log entry < frame < budget for uncommitted entries.
const (
	MaxKeyBytes          = 65535    // user key length
	DefaultMaxValueBytes = 8 << 20  // default of --max-value-size, if the memory suffices
	MaxFrameBytes        = 32 << 20 // encoded frame size
	MaxScanBytes         = 4 << 20  // bytes per page
	MaxScanLimit         = 10_000   // rows per page
	MaxAtomicOps         = 1024
)

// FutureVersion is how far ahead of a node's clock a requested version may be before the node
// rejects it. No node can have issued such a version, even with a skewed clock.
const FutureVersion = time.Hour

// Expect is the condition of a conditional write.
type Expect uint8

// The conditions.
const (
	ExpectNothing Expect = 0 // no comparison (puts and deletes in Ops)
	ExpectAbsent  Expect = 1 // the key must not exist
	ExpectValue   Expect = 2 // the value must be byte-equal to Expected
	ExpectVersion Expect = 3 // the newest version must be ExpectedVersion
	ExpectExists  Expect = 4 // the key must exist
	// ExpectUnchanged requires that the key has no version above ExpectedVersion, which here is a
	// read timestamp and not a version of the key.
	ExpectUnchanged Expect = 5
	// ExpectUnwritten is ExpectAbsent and ExpectUnchanged together. It is for request records.
	ExpectUnwritten Expect = 6
)

// Request flags. All eight bits are taken, so give the next flag a field of its own.
const (
	FlagDelete   = 1 << 0 // compare-and-swap or op deletes instead of writing Value
	FlagReverse  = 1 << 1 // scan from End down to Key
	FlagKeysOnly = 1 << 2 // scan without values
	FlagCommit   = 1 << 3 // decide, resolve: the transaction commits at Timestamp
	FlagInstant  = 1 << 4 // get: return the read timestamp in Response.Instant
	FlagDone     = 1 << 5 // resolve: all other ranges are resolved, so delete the commit record
	// FlagAnyCopy makes a get or scan a follower read: any replica that has all writes up to
	// Timestamp may serve it. The client sends it to the leader only after a replica has refused.
	FlagAnyCopy = 1 << 6
	// FlagBrief makes a reservation short-lived. Nodes also set it for callers without write
	// permission.
	FlagBrief = 1 << 7
	// FlagCreate makes VerbRun create the keyspace if it does not exist.
	FlagCreate = FlagInstant
	// FlagBlind, on a put, indicates that the client ignores Response.Found, so the leader need not
	// read the key.
	FlagBlind = FlagInstant
	// FlagStage, on a lock request, asks for staged locks; see staging.go.
	FlagStage = FlagInstant
	// FlagForce, on a decide request, aborts a transaction even if it is staged. The sender must
	// know that the commit has not been acknowledged and never will be.
	FlagForce = FlagDone
)

// Identity is a write ID (idempotency key). It ensures that a write is applied only once,
// regardless of the order in which its attempts arrive. Floor is a server timestamp that the client
// received before the first attempt, so the write's versions are above it.
type Identity struct {
	Client    uint64 // random, chosen when the client opens; 0 means no write ID
	Sequence  uint64 // counts the client's calls
	Operation uint32 // index within the call; the server adds the index in an atomic batch
	Floor     hlc.Timestamp
}

// Op is one write of an atomic batch.
type Op struct {
	Key             []byte
	Value           []byte
	Expected        []byte
	ExpectedVersion hlc.Timestamp
	Issued          hlc.Timestamp // makes the write the guard of a request; see SingleUse
	Lifetime        Lifetime
	Expect          Expect
	Delete          bool
	Add             bool // adds Value to a counter, as VerbAdd does
	Marks           rows.Marks
	SparesLock      bool // fail if the key belongs to a lock; see marks.go
}

// Check is a key, or the span [Key, End), that must have no version above a read timestamp.
type Check struct{ Key, End []byte }

// MaxTurn bounds how long a reservation (VerbReserve) blocks other transactions.
const MaxTurn = 5 * time.Second

// MaxHeartbeatTTL bounds how long one VerbHeartbeat keeps a transaction alive.
const MaxHeartbeatTTL = 10 * time.Second

// TicketClient is a mask for the high bits of a reservation ticket, which identify the client.
const TicketClient = ^uint64(1<<24 - 1)

// Request is one operation.
type Request struct {
	ID              uint64 // unique on its stream
	Verb            Verb
	Flags           uint8
	Expect          Expect
	ExceedsQuota    bool          // it restores data that was accepted before; for administrators
	Ahead           ReadAhead     // scans: that of the last page's response; it is not sent
	Identity        Identity      // writes only
	Timestamp       hlc.Timestamp // reads and range deletions; if 0, the leader picks one
	ExpectedVersion hlc.Timestamp // compare-and-swap; see also PageBytes and accessors.go
	Limit           uint32        // scans: maximum rows, or 0 for MaxScanLimit; see accessors.go
	Key             []byte
	End             []byte
	Value           []byte
	Expected        []byte // compare-and-swap; see also User and ExportCursor
	Ops             []Op
	Anchor          []byte   // lock: the key at which the transaction's commit record is stored
	Checks          []Check  // atomic: must have no version above ExpectedVersion
	Ticket          uint64   // identifies the reservations of a retried transaction
	Others          [][]byte // commit, staged lock: the first key of each other lock request
	// Lifetime applies to the value of a put or compare-and-swap, and to a counter that has no
	// expiry yet. For a commit, it ends at the earliest Expiry of the responses to its locks.
	Lifetime Lifetime

	// Epoch, if not 0, is that of the mode which the sender holds. Only administrators may set it.
	Epoch uint64
	// ResponseLimit, if not 0, is the most data that the sender has memory for; see memory.go.
	ResponseLimit uint32
	// Since, if not 0, is a stamp of the node, and asks whether the keys are quiet; see quiet.go.
	Since hlc.Timestamp
	// Age orders holds and the writes of transactions. It is the same in all attempts.
	Age hlc.Timestamp
	// Delimiter, if set, lets a scan omit all but one key of each common prefix.
	Delimiter *Delimiter

	// Stamps, if set, are those of the request's round, within a client. They are not sent.
	Stamps *Stamps
	// Memory, if set, gives the memory for the response within a node. It is not sent.
	Memory Reserver
	// Trace, if set, records the request's stages within a node. It is not sent.
	Trace *reqtrace.Trace
}

// SetPageBytes asks for a scan's page to end after about n bytes. A scan has no other use for
// ExpectedVersion.
func (r *Request) SetPageBytes(n int) { r.ExpectedVersion = hlc.Timestamp(n) }

// PageBytes returns the size limit of a scan's page.
func (r *Request) PageBytes() int {
	if r.Verb != VerbScan || r.ExpectedVersion == 0 {
		return MaxScanBytes
	}
	return int(min(r.ExpectedVersion, MaxScanBytes))
}

// Code is the result of a request.
type Code uint8

// The result codes.
const (
	CodeOK       Code = 0
	CodeNotFound Code = 1 // get: no such key
	// condition failed; Value, Found and Timestamp give the current state
	CodeConflict   Code = 2
	CodeNotLeader  Code = 3 // Leader is a hint; MaybeApplied is set if the outcome is unknown
	CodeWrongRange Code = 4 // key outside the range, or not on this node; see Descriptors
	// temporary (no quorum, or clock at its durable bound): retry after RetryAfterMillis
	CodeUnavailable    Code = 5
	CodeOverloaded     Code = 6  // rejected before evaluation: retry after RetryAfterMillis
	CodeUnknownOutcome Code = 7  // the outcome cannot be determined
	CodeCrossRange     Code = 8  // atomic batch spans ranges
	CodeInvalid        Code = 9  // invalid request; Message has details
	CodeTooLarge       Code = 10 // key, value or batch above its limit
	CodeReadOnly       Code = 11 // a disk is nearly full, or see ByMode and ByQuota
	CodeBelowThreshold Code = 12 // timestamp at or below the garbage collection threshold
	CodeInternal       Code = 13 // a bug; Message has details
	CodeUnknownVerb    Code = 14
	CodeLocked         Code = 15 // lock, refresh: conflict with another transaction; retry
	CodeDenied         Code = 16 // permission denied; Message has details
)

// KeyValue is one row of a scan.
type KeyValue struct {
	Key     []byte
	Value   []byte
	Version hlc.Timestamp
	Expiry  int64
	Marks   rows.Marks
}

// Response is the result of one request.
type Response struct {
	ID               uint64
	Code             Code
	Found            bool      // get, conflict: the key exists; write: it existed (see FlagBlind)
	More             bool      // scan, range deletion: resume at ResumeKey
	MaybeApplied     bool      // with NotLeader, Unavailable: the attempt may still apply
	Quiet            bool      // the keys have not changed since Request.Since
	Ahead            ReadAhead // scan: for the next page's request; it is not sent
	Leader           ids.NodeID
	RetryAfterMillis uint32
	Count            uint32        // range deletion: keys deleted by this page; see accessors.go
	Operation        uint32        // errors: 1-based index of the failed op, or 0
	ClusterVersion   uint32        // set once on a stream, if it has risen since the Hello
	Timestamp        hlc.Timestamp // version written, version read, or timestamp of the scan
	Value            []byte
	// forward scan: the next key; reverse scan: exclusive end of the remaining span
	ResumeKey   []byte
	Rows        []KeyValue
	Descriptors [][]byte // marshalled metapb.RangeDescriptor
	Message     string
	Instant     hlc.Timestamp // with FlagInstant: the read timestamp of the get
	// Expiry is that of Value. For a lock request it is the earliest expiry of the locked keys, and
	// the transaction must commit before it.
	Expiry int64
	Waits  Waits
}

// Waits says how long a node has delayed a request, for the client's observer. A node leaves out
// waits below 1 ms, but a CodeOverloaded because of a lock always has a LockMicros.
type Waits struct {
	QueueMicros uint32 // for backpressure, rate limits and workers
	LockMicros  uint32 // for transactions, and for other writes to the same keys
}
