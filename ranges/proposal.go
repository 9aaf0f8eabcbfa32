package ranges

import (
	"errors"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// proposalOutcome describes how a proposal ended.
type proposalOutcome uint8

const (
	// applied means that the entry took effect.
	applied proposalOutcome = iota
	// rejected means that the entry will never take effect.
	rejected
	// refused means that Raft had no capacity for the proposal.
	refused
	// lost means that leadership ended first. The entry may still take effect.
	lost
	// transferring means that Raft refused the proposal during a leadership transfer.
	transferring
)

// proposal tracks one of this leader's entries until it is applied.
type proposal struct {
	sequence uint64
	writes   []*pendingWrite
	// finish receives the outcome of a structural proposal. It is nil for writes.
	finish  func(proposalOutcome)
	payload []byte        // cleared once proposed
	began   time.Duration // when an entry of writes was proposed

	// For traces only; see trace.go.
	appended ids.Index // the end of the append that contains the entry; 0 before it
	synced   bool
}

// proposals holds this leader's unapplied entries in log order. Entries of one term keep their
// order, so once one is applied, any earlier entry that was not applied never will be. It is owned
// by the Raft worker and bounded by Raft's limit on uncommitted bytes.
type proposals struct {
	last  uint64 // last sequence number used
	queue []*proposal
	// closed is the highest timestamp closed in this leader's log.
	closed hlc.Timestamp
	// failures counts entries that were evaluated but not applied.
	failures uint64
	// took is how long the last entry of writes took from its proposal until it was applied.
	took time.Duration
}

func (p *proposals) next() uint64 {
	p.last++
	return p.last
}

func (p *proposals) push(x *proposal) {
	if !canary.On(canary.ForeignTerm) {
		x.payload = nil
	}
	p.queue = append(p.queue, x)
}

// take removes and returns all proposals up to and including the given sequence.
func (p *proposals) take(sequence uint64) []*proposal {
	n := 0
	for n < len(p.queue) && p.queue[n].sequence <= sequence {
		n++
	}
	taken := p.queue[:n:n]
	p.queue = p.queue[n:]
	if len(p.queue) == 0 {
		p.queue = nil
	}
	return taken
}

func (p *proposals) takeAll() []*proposal {
	taken := p.queue
	p.queue = nil
	return taken
}

// builder holds the open entry: the writes evaluated in the current Raft worker pass. It uses no
// memory while empty.
type builder struct {
	batch  *store.Batch
	delta  *mvcc.Delta // statistics delta of batch
	writes []*pendingWrite
	closed []*proposal
}

// target returns the batch to write the next operation into.
func (b *builder) target(s *store.Store) *store.Batch {
	if b.batch == nil {
		b.batch, b.delta = s.NewBatch(), new(mvcc.Delta)
	}
	return b.batch
}

func (b *builder) empty() bool { return len(b.writes) == 0 && len(b.closed) == 0 }

// full reports whether the entry must be closed before more is added.
func (b *builder) full(c *Config) bool {
	return b.batch != nil && b.batch.Len() >= c.piece(maxPayloadBytes)
}

// close finishes the open entry.
func (b *builder) close(h logentry.Header) {
	if len(b.writes) == 0 {
		b.drop()
		return
	}
	h.Delta = *b.delta
	b.closed = append(b.closed, &proposal{
		sequence: h.Sequence,
		writes:   b.writes,
		payload:  logentry.Encode(h, b.batch.Pebble().Repr()),
	})
	b.writes = nil
	b.drop()
}

func (b *builder) drop() {
	if b.batch != nil {
		b.batch.Close()
	}
	b.batch, b.delta, b.writes = nil, nil, nil
}

// headerFor returns the header for an entry evaluated now.
func (r *Replica) headerFor(kind logentry.Kind) logentry.Header {
	s := r.state.Load()
	return logentry.Header{
		Kind:       kind,
		Term:       s.lead.term,
		Generation: ids.Generation(s.desc.GetGeneration()),
		Bounds:     s.bounds,
		Sequence:   r.pending.next(),
		Closed:     r.closeTimestamp(),
	}
}

// closeEntry closes the open entry, if there is one.
func (r *Replica) closeEntry() {
	if len(r.open.writes) > 0 {
		r.deleteObsoleteRecords()
		r.open.close(r.headerFor(logentry.Write))
	}
}

// flush proposes all evaluated writes in one message, usually as a single entry. If Raft refuses
// it, none of the writes is in the log, so they are rolled back and answered. That can unblock more
// requests, so flush loops until nothing is left.
func (r *Replica) flush() {
	for !r.open.empty() {
		r.closeEntry()
		closed := r.open.closed
		r.open.closed = nil
		payloads := make([][]byte, len(closed))
		for i, p := range closed {
			payloads[i] = p.payload
		}
		err := r.group().Propose(payloads)
		if err == nil {
			r.setTransferee(0)
			now := r.table.cfg.Physical.Monotonic()
			for _, p := range closed {
				p.began = now
				r.pending.push(p)
			}
			continue
		}
		// Roll back in reverse order, so that each key's record returns to its earlier value.
		for i := len(closed) - 1; i >= 0; i-- {
			r.rollBack(closed[i])
		}
		v := refused
		switch {
		case errors.Is(err, multiraft.ErrNotLeader) || errors.Is(err, multiraft.ErrStopped):
			v = rejected
		case r.state.Load().lead.transferee != 0:
			v = transferring
		}
		for _, p := range closed {
			r.finish(p, v, 0)
		}
		r.advance()
	}
}

// propose proposes a structural entry or a GC page after all writes evaluated so far. Unless it
// returns an error, finish is called once on the Raft worker.
func (r *Replica) propose(h logentry.Header, body []byte, finish func(proposalOutcome)) error {
	r.flush()
	h.Sequence = r.pending.next()
	if err := r.group().Propose([][]byte{logentry.Encode(h, body)}); err != nil {
		return err
	}
	r.pending.push(&proposal{sequence: h.Sequence, finish: finish})
	return nil
}

func (r *Replica) rollBack(p *proposal) {
	r.pending.failures++
	p.undoAdditions()
	for i := len(p.writes) - 1; i >= 0; i-- {
		w := p.writes[i]
		for j := len(w.undo) - 1; j >= 0; j-- {
			r.recent.rollBack(w.undo[j])
		}
		w.undo = nil
	}
}

// finish answers a proposal's requests and releases their latches. The caller must then resume the
// latch waiters.
func (r *Replica) finish(p *proposal, v proposalOutcome, index ids.Index) {
	if p.finish != nil {
		p.finish(v)
		return
	}
	for _, w := range p.writes {
		if v == applied {
			for _, u := range w.undo {
				r.recent.applied(u, index)
			}
		}
		if w.step != nil && w.step.ended(v) {
			continue
		}
		w.finished(v)
		r.latches.Release(&w.hold)
	}
}

// deliver finishes the proposal for the entry that was just applied, and any earlier proposals,
// which Raft must have dropped. A proposal that apply rejected is treated as dropped, since a retry
// would otherwise wait for it forever.
func (r *Replica) deliver(sequence uint64, v proposalOutcome, index ids.Index) {
	for _, p := range r.pending.take(sequence) {
		if p.sequence == sequence && v == applied {
			if len(p.writes) > 0 {
				r.pending.took = r.table.cfg.Physical.Monotonic() - p.began
			}
			if p.synced {
				p.trace(reqtrace.Apply, r.group().ApplyBegan())
			}
			r.finish(p, v, index)
		} else {
			r.forgetRejected(p, index)
		}
	}
}

// forgetRejected finishes a proposal that did not take effect although this replica is still the
// leader. Other writes may have been evaluated on top of it by now, so recentWrites is invalidated
// rather than rolled back.
//
// Shared counters could not be repaired, because later entries hold sums that include this one's.
// But no write is rejected while the range has any: Raft keeps every entry of a leader's own term,
// and state.accepts rejects such a write only after a split, merge or freeze. Each of those latches
// the whole range until it is applied, so it follows all locks and precedes all later evaluation.
func (r *Replica) forgetRejected(p *proposal, index ids.Index) {
	if len(p.writes) > 0 && len(r.txns.counters.byKey) > 0 {
		invariant.Failf("%v: a write was rejected at index %d, while the range has shared locks", r.id, index)
	}
	r.pending.failures++
	for _, w := range p.writes {
		for _, u := range w.undo {
			r.recent.applied(u, index)
		}
		if w.undo != nil {
			r.recent.forgetResults(w.undo)
		}
	}
	if len(p.writes) > 0 {
		r.recent.invalidate(r.table.cfg.Clock.Peek(), index)
	}
	r.finish(p, rejected, index)
}
