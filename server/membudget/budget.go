package membudget

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/server/userlimit"
)

// Small is the size up to which a claim is granted at once. The limits on calls bound their sum.
const Small = 16 << 10

// ElementBytes is what a key or an operation of a request takes in memory, beyond its encoding.
const ElementBytes = 256

const (
	// minLargest fits the largest request of every protocol, together with what it reads.
	minLargest = 64 << 20
	// maxWait is how long a call without a deadline waits for memory.
	maxWait = 30 * time.Second
)

var (
	// ErrOverloaded means that the memory is not available at present.
	ErrOverloaded = errors.New("the node has no memory left for large messages: send the call again later")
	// ErrTooLarge means that a claim would exceed Budget.Largest.
	ErrTooLarge = errors.New("the call needs more memory than this node gives to one call: split it, or give the node more memory")
)

// Stage orders the uses of memory. The holder of a claim may depend on the claims of later stages,
// but on no other claim of its own stage or of an earlier one.
type Stage int

// The stages.
const (
	Call    Stage = iota // calls of the public API and the etcd API, and what they fetch
	execute              // the turns of such calls at running a large request; see execute.go
	encode               // their turns at converting a large response to JSON
	Reply                // messages of their response streams
	Native               // native frames and responses, on which those calls also depend
	Write                // large native requests, while they run
	stages
)

// copies reports whether a stage holds messages that are being converted or replicated.
func (s Stage) copies() bool { return s.isTurn() || s == Write }

// isTurn reports whether a stage counts bytes that other claims hold already.
func (s Stage) isTurn() bool { return s == execute || s == encode }

// Budget is a node's memory for its clients. It is safe for concurrent use.
type Budget struct {
	size    atomic.Int64
	began   time.Time
	watches watchCount
	uploads atomic.Int64 // bytes that gRPC buffers for requests that wait to be received

	readLive func() (limit, live int) // replaced in tests

	mu       sync.Mutex
	held     [stages]int
	paging   int               // what the claims hold that are collecting pages
	users    userlimit.Counter // what each user's large claims hold
	borrowed int               // the sum of Claim.borrowed
	queues   [stages][classes]queue
	holders  map[*Conn]struct{} // connections that have a watched claim
	sweeping bool               // a sweep is scheduled
	scarceTo time.Duration      // until when the last refusal counts as recent
	retryAt  time.Duration      // when the last refused request is due to return
	favoured *Claim             // see reserveUpload
	stats    Stats

	pausedUntil time.Duration // see shedPause
}

// Stats describes a budget.
type Stats struct {
	Limit, Reserved int // in bytes
	Waiting         int
	Refused         uint64
	Evicted         uint64 // connections
}

// New returns a budget of limit bytes.
func New(limit int64) *Budget {
	b := &Budget{began: time.Now(), holders: map[*Conn]struct{}{}, readLive: readLive}
	b.size.Store(limit)
	return b
}

func (b *Budget) limit() int { return int(b.size.Load()) }

// SetLimit changes the limit. Claims keep what they hold, and ports keep their windows.
func (b *Budget) SetLimit(limit int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.size.Store(limit)
	b.grant()
}

// Stats returns the current statistics.
func (b *Budget) Stats() Stats {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.stats
	s.Limit = b.limit()
	return s
}

// Scarce reports whether a claim waits for memory, or was just refused for lack of it.
func (b *Budget) Scarce() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.stats.Waiting > 0 || b.now() < b.scarceTo
}

// Largest returns the most that one claim may hold. A large node can spare more than its limit,
// because its fixed costs are a smaller part of its memory.
func (b *Budget) Largest() int { return max(2*b.limit()-minLargest, minLargest) }

// MaxCalls returns how many calls a port may run at once. Each has a goroutine and small messages.
func (b *Budget) MaxCalls() int { return max(b.limit(), minLargest) / Small }

// retryAfter returns when a request that was refused n bytes should return. It spaces the retries
// so that they request four times the limit per second, because each may upload its request again.
// Smaller requests return sooner.
func (b *Budget) retryAfter(n int) time.Duration {
	const minDelay, maxDelay, bytesPerSecond = 10 * time.Millisecond, 5 * time.Second, 2 << 20
	b.mu.Lock()
	defer b.mu.Unlock()
	now := b.now()
	b.retryAt = min(max(b.retryAt, now)+timeFor(n, 4*b.limit()), now+maxDelay)
	return minDelay + min(b.retryAt-now, timeFor(n, bytesPerSecond))
}

func (b *Budget) now() time.Duration { return time.Since(b.began) }

func timeFor(bytes, perSecond int) time.Duration {
	return time.Duration(bytes) * time.Second / time.Duration(perSecond)
}
