package ranges

import (
	"maps"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A client whose commit takes long sends heartbeats to every node with a replica of a range that it
// writes. While they arrive, no leader on the node treats the transaction as abandoned, and its
// reservations do not expire. Followers record them too, so they survive a change of leader.
//
// Heartbeats are not logged, and safety does not depend on them: the first record in the anchor's
// range decides the transaction, whoever writes it.

// maxHeartbeats bounds the table. A transaction that does not fit has only the fixed timeouts.
const maxHeartbeats = 65_536

// heartbeats has the monotonic time until which each transaction counts as alive. Any goroutine.
type heartbeats struct {
	mu    sync.Mutex
	until map[txnID]time.Duration
}

// ticketID is the key of a reservation's ticket in heartbeats. No transaction has client 0.
func ticketID(ticket uint64) txnID { return txnID{sequence: ticket} }

func (h *heartbeats) extend(id txnID, until time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.until == nil {
		h.until = make(map[txnID]time.Duration)
	}
	if old, known := h.until[id]; known || len(h.until) < maxHeartbeats {
		h.until[id] = max(old, until)
	}
}

func (h *heartbeats) alive(id txnID, now time.Duration) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return now < h.until[id]
}

func (h *heartbeats) expire(now time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.until, func(_ txnID, until time.Duration) bool { return until <= now })
}

// submitHeartbeat runs on the caller's goroutine, so a busy shard cannot delay it.
func (r *Replica) submitHeartbeat(req *kv.Request, done func(*kv.Response)) {
	t := r.table
	ttl := min(time.Duration(req.Limit)*time.Millisecond, kv.MaxHeartbeatTTL)
	until := t.cfg.Physical.Monotonic() + ttl
	if req.Identity.Client != 0 {
		t.beats.extend(txnOf(req.Identity), until)
	}
	if req.Ticket != 0 {
		t.beats.extend(ticketID(req.Ticket), until)
	}
	done(&kv.Response{ID: req.ID})
}
