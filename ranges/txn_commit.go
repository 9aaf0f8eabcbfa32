package ranges

import (
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A transaction that has read nothing outside of its anchor's range but what it writes needs no
// lock there, and no decision of its own: when all other ranges have locked their keys, an atomic
// batch writes the keys of the anchor's range, and in the same entry the record "committed". Its
// evaluation is the moment at which the last lock is held. Its timestamp is the version of the
// transaction: the clock has moved above the timestamps of all locks.
//
// The batch waits for nobody who may wait for locks, since its transaction has some.

// committing is the part that such a batch has in its transaction.
type committing struct {
	w       *write
	outcome *outcome // nil: no other range has locks, so there is nothing to remember
}

func checkCommit(t *Table, req *kv.Request) *kv.Response {
	if len(req.Others) > 0 {
		if resp := t.refuseTxns(); resp != nil {
			return resp
		}
	}
	for i := range req.Checks {
		if len(req.Checks[i].End) > 0 {
			return invalid("a commit compares single keys only")
		}
	}
	for _, key := range req.Others {
		if resp := validateKey(key); resp != nil {
			return resp
		}
	}
	if req.Identity.Client == 0 {
		return invalid("a transaction needs an identity")
	}
	return t.validateAtomic(req)
}

func fillCommit(w *write, req *kv.Request) {
	fillAtomic(w, req)
	w.hold.Exclusive = true
	w.commit = &committing{w: w}
	w.step = w.commit
}

// enterCommit acquires the latches, or refuses.
func (w *write) enterCommit() {
	if resp := w.decided(); resp != nil {
		w.answer(resp)
		return
	}
	w.latchOrRefuse()
}

// decided returns the answer if there is a word about the transaction already: of an earlier
// attempt, or of a node that took it for abandoned, perhaps while this one waited for its latches.
// An atomic batch may have one, too: its client has asked what became of it.
func (w *write) decided() *kv.Response {
	if w.commit == nil && w.locks == nil && w.req.Verb != kv.VerbAtomic {
		return nil
	}
	switch o := w.r.txns.records[txnOf(w.req.Identity)]; {
	case o == nil || canary.On(canary.TxnCommitsAborted) && w.commit != nil && !o.Committed:
		return nil
	case canary.On(canary.TxnBatchPassesAbort) && w.req.Verb == kv.VerbAtomic:
		return nil
	case w.locks != nil:
		return aborted() // if it committed, nobody waits for this response any more
	case !o.applied:
		return overloaded() // it is being written: ask again
	case o.Committed:
		return &kv.Response{Timestamp: o.At}
	default:
		return aborted()
	}
}

// stageCommit adds the versions and the record to the open entry.
func (r *Replica) stageCommit(w *write, ts hlc.Timestamp) error {
	if err := r.stageWrite(w, ts); err != nil || len(w.req.Others) == 0 {
		return err
	}
	o := &outcome{since: r.table.cfg.Physical.Monotonic()}
	o.Anchor, o.Identity, o.Others = w.ops[0].key, w.req.Identity, w.req.Others
	o.Committed, o.At = true, ts
	delta, err := mvcc.PutRecord(r.open.target(r.table.cfg.Store).Pebble(), &o.Record)
	if err != nil {
		r.open.writes = r.open.writes[:len(r.open.writes)-1]
		return r.dropStaged(&w.pendingWrite, err)
	}
	r.open.delta.Add(delta)
	w.commit.outcome = o
	r.txns.note(o)
	r.tend()
	return nil
}

// ended is the end of the proposal.
func (c *committing) ended(v verdict) (stands bool) {
	if o := c.outcome; o != nil {
		if o.applied = v == applied; !o.applied {
			delete(c.w.r.txns.records, txnOf(o.Identity))
		}
		run(&o.waits)
	}
	return false
}
