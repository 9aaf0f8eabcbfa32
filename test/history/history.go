// Package history checks the operations that clients observed against Flotilla's guarantees. In
// both of its checkers, an expiry is a write that no client made.
//
// Check handles gets, scans, transactions, views and watches over several keys. It needs every
// version of those keys, and therefore no search. Register handles one key, and needs only the
// clients' results.
package history

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Order is what an operation promises about real time.
type Order int

const (
	// Strict operations take effect at one moment during the call.
	Strict Order = iota
	// PerKey operations read each key at some moment during the call.
	PerKey
	// Stale operations show only committed writes.
	Stale
	// View operations read at Op.Snapshot. They show every write that was acknowledged, or returned
	// by any read, before the call. They may miss an expiry.
	View
	// Past operations read at Op.Snapshot, which may have any age.
	Past
)

// Outcome is what a client knows about the effect of an operation.
type Outcome int

const (
	// Succeeded operations have taken effect.
	Succeeded Outcome = iota
	// Refused operations have written nothing, and never will.
	Refused
	// Unknown operations may take effect at any later time, or never.
	Unknown
)

// Row is the state of a key.
type Row struct {
	Key, Value string // every value of a key is unique
	Version    uint64 // 0 if it is not known
	Absent     bool
	Expires    int64 // in Unix milliseconds, or 0

	// Delta makes a write an addition. It must be so random that no other set of additions has the
	// same sum. Value is then the sum if the call has returned it, and otherwise empty.
	Delta  int64
	HasTTL bool // the addition gives the counter an expiry if it has none
}

func (r Row) String() string {
	if r.Absent {
		return r.Key + " absent"
	}
	if r.Value == "" && r.Delta != 0 {
		return fmt.Sprintf("%s%+d", r.Key, r.Delta)
	}
	if r.Value == "" {
		return fmt.Sprint(r.Key, "@", r.Version)
	}
	return r.Key + "=" + r.Value
}

// Op is one call of a client.
type Op struct {
	Kind         string
	Order        Order
	Outcome      Outcome
	Call, Return int64     // positions in real time
	Began, Ended time.Time // for messages
	Node         int       // the node that answered; Check ignores it

	Reads, Writes []Row
	Snapshot      uint64   // if not 0, the version at which it read
	Implied       []string // keys that it must have read at Snapshot, without showing them
	Count         *int     // how many of those exist
	Removes       bool     // the implied rows are deleted or overwritten when it returns
	Gone          []Row    // so are these
	Overflows     bool     // it was refused because a counter or a sum is not a 64-bit integer

	// Watched is set for a batch of a watch, which has all changes to these keys in
	// (After, Snapshot].
	Watched []string
	After   uint64
}

func (o *Op) String() string {
	const layout = "04:05.000000"
	s := fmt.Sprintf("%s [%s, %s]", o.Kind, o.Began.Format(layout), o.Ended.Format(layout))
	if len(o.Reads) > 0 {
		s += fmt.Sprint(" read ", o.Reads[:min(len(o.Reads), 8)])
	}
	if o.Snapshot != 0 {
		s += fmt.Sprint(" snapshot ", o.Snapshot)
	}
	if len(o.Writes) > 0 {
		s += fmt.Sprint(" wrote ", o.Writes, " at ", o.Writes[0].Version)
	}
	return s + [...]string{"", " (refused)", " (outcome unknown)"}[o.Outcome]
}

// current reports whether the operation's reads are current at some moment during the call.
func (o *Op) current() bool { return o.Order == Strict || o.Order == PerKey }

// History records operations. The zero value is ready, and is safe for concurrent use.
type History struct {
	position atomic.Int64
	mu       sync.Mutex
	ops      []*Op
}

// Begin returns an operation that is called now.
func (h *History) Begin(kind string, order Order) *Op {
	return &Op{Kind: kind, Order: order, Began: time.Now(), Call: h.position.Add(1)}
}

// Add records an operation that has just returned.
func (h *History) Add(o *Op) {
	o.Return, o.Ended = h.position.Add(1), time.Now()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ops = append(h.ops, o)
}

// Ops returns the recorded operations.
func (h *History) Ops() []*Op {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.ops)
}

// Violation is a fault in a history.
type Violation struct {
	Summary  string
	Detail   []string  // the operations involved
	From, To time.Time // the period in which it arose
}

func (v Violation) Error() string {
	return strings.Join(append([]string{v.Summary}, v.Detail...), "\n  ")
}
