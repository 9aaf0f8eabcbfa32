package membudget

import (
	"errors"
	"math"
	"runtime/debug"
	"sync"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/server/userlimit"
)

// An idle watch holds goroutines, a stream and often a connection, for as long as its client likes.
// No call could wait for that memory, so it is counted apart from messages, and a watch that does
// not fit is refused at once. The sizes are estimates: the growth of the live heap and the stacks
// for each of some thousand idle watches over TLS.

const (
	// connBytes is what a connection takes, apart from gRPC's read buffer.
	connBytes = 28 << 10
	// essentialShare divides the limit, to give the extra room for WatchCost.Essential.
	essentialShare = 8
	// watchReserveShare divides it too, to give the room beyond that for users who hold little.
	watchReserveShare = 16
)

// ErrTooManyWatches means that a further watch would exhaust the node.
var ErrTooManyWatches = errors.New("the node has no memory left for more watches and streams: close unused ones, put several on one connection, use another node, or give this one more memory")

// WatchCost describes a watch, or another stream that stays open while it is idle.
type WatchCost struct {
	Bytes int
	// ReadBuffer is that of its gRPC connection. A connection counts once, while it has watches.
	ReadBuffer int
	// Essential admits it somewhat beyond the limit, so that leaked watches end no lease or lock.
	Essential bool
	User      string // see package userlimit
}

// WatchStats describes the memory for watches.
type WatchStats struct {
	Limit, Reserved int // in bytes
	Refused         uint64
	Shed            uint64 // connections
}

type watchCount struct {
	shedUntil atomic.Int64 // on the clock of Budget.now; see ShedWatchesIfNeeded

	mu       sync.Mutex
	reserved userlimit.Counter
	refused  uint64
	shed     uint64
	conns    map[*Conn]watchConn
}

type watchConn struct {
	watches, bytes int
	user           string // who is charged for bytes
	// What its watches take; see WatchCost.Essential.
	ordinary, essential int
	shed                bool
}

func (c watchConn) total() int { return c.bytes + c.ordinary + c.essential }

func (c *watchConn) add(essential bool, n int) {
	if essential {
		c.essential += n
	} else {
		c.ordinary += n
	}
}

// WatchLimit returns half of the node's memory, of which the runtime's limit is seven eighths. The
// budget for messages is one eighth, but only up to a size, so it is the second choice.
func WatchLimit(runtimeLimit int64, messages int) int {
	if runtimeLimit == math.MaxInt64 {
		return 4 * max(messages, minLargest)
	}
	return int(runtimeLimit / 7 * 4)
}

func (b *Budget) fullWatchLimit() int { return WatchLimit(debug.SetMemoryLimit(-1), b.limit()) }

func (b *Budget) watchLimit() int {
	limit := b.fullWatchLimit()
	if b.Shedding() {
		return limit / shedShare
	}
	return limit
}

// WatchStats returns the current statistics.
func (b *Budget) WatchStats() WatchStats {
	b.watches.mu.Lock()
	defer b.watches.mu.Unlock()
	return WatchStats{b.watchLimit(), b.watches.reserved.Total(), b.watches.refused, b.watches.shed}
}

// Watch is the memory of an idle watch. It is not safe for concurrent use.
type Watch struct {
	conn         *Conn
	user         string
	bytes, extra int
	essential    bool
}

// AdmitWatch counts a watch, which the caller must release once, or returns ErrTooManyWatches.
func (c *Conn) AdmitWatch(cost WatchCost) (*Watch, error) {
	all, limit := &c.budget.watches, c.budget.watchLimit()
	extra := c.budget.fullWatchLimit() / essentialShare
	ceiling := limit + extra + limit/watchReserveShare
	if cost.Essential {
		limit += extra
	}
	all.mu.Lock()
	defer all.mu.Unlock()
	conn, n := all.conns[c], cost.Bytes
	if conn.watches++; conn.watches == 1 {
		conn.bytes, conn.user = connBytes+cost.ReadBuffer, cost.User
		n += conn.bytes
	}
	if !all.reserved.AcquireN(cost.User, n, limit, ceiling) {
		all.refused++
		return nil, ErrTooManyWatches
	}
	if all.conns == nil {
		all.conns = map[*Conn]watchConn{}
	}
	conn.add(cost.Essential, cost.Bytes)
	all.conns[c] = conn
	return &Watch{conn: c, user: cost.User, bytes: cost.Bytes, essential: cost.Essential}, nil
}

// SetExtra records that the watch takes n bytes more than it was admitted with. That is never
// refused, but leaves less for new watches.
func (w *Watch) SetExtra(n int) {
	if n == w.extra {
		return
	}
	all := &w.conn.budget.watches
	all.mu.Lock()
	defer all.mu.Unlock()
	all.reserved.Add(w.user, n-w.extra)
	conn := all.conns[w.conn]
	conn.add(w.essential, n-w.extra)
	all.conns[w.conn], w.extra = conn, n
}

// Release ends the watch. It accepts nil.
func (w *Watch) Release() {
	if w == nil {
		return
	}
	all := &w.conn.budget.watches
	all.mu.Lock()
	defer all.mu.Unlock()
	all.reserved.Add(w.user, -w.bytes-w.extra)
	conn := all.conns[w.conn]
	conn.add(w.essential, -w.bytes-w.extra)
	if conn.watches--; conn.watches > 0 {
		all.conns[w.conn] = conn
		return
	}
	all.reserved.Add(conn.user, -conn.bytes)
	delete(all.conns, w.conn)
}
