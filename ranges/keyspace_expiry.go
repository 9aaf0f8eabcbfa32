package ranges

import (
	"errors"
	"slices"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// leaseBatch limits the leases that expire in one log entry. Other writes to the keyspace wait for
// at most one batch.
const leaseBatch = 256

// leaseExpiry is a write that expires a batch of leases. Each lease is revoked by its own
// procedure, with its own timestamp and revision, as in etcd. They share one latch, one entry, and
// the budget of a short scan (keyspace_scan.go). Within it, the write is pipelined.
//
// Either way, it is refused outside the term of the deadlines, and the leases stay marked as ending
// until it has finished, which refuses their keep-alives (session.go).
type leaseExpiry struct {
	x      *procedureRun
	all    *sessions
	leases []*session
	ended  int // the write revokes leases[:ended]
	// postponed is set if the keyspace lets no lease expire at present.
	postponed bool
}

func (r *Replica) expireLeases(s *sessions, leases []*session) {
	if len(leases) == 0 {
		return
	}
	e := &leaseExpiry{all: s, leases: leases}
	req := &kv.Request{Verb: kv.VerbRun, Flags: kv.FlagDelete, Key: r.descriptor().GetStart()}
	w := newWrite(r, req, func(resp *kv.Response) { r.onWorker(func() { e.finished(resp) }) })
	e.x, w.run.expiry = w.run, e
	w.term, e.x.scans = s.term, true
	r.offWorker(func() func() {
		v := e.x.newView(trial)
		e.run(v)
		v.close()
		w.hold.Exclusive = v.err != nil // the exclusive run reports any other error than the budget
		return func() {
			if r.sessions == s {
				w.Run()
			}
		}
	})
}

// begin runs the expiry procedures. REQUIRES: as for procedureRun.begin.
func (e *leaseExpiry) begin() {
	x := e.x
	e.leases = e.current(e.leases)
	if x.w.hold.Exclusive {
		x.runExclusive(e.all.term, func(v *procedureView) func() {
			results := e.run(v)
			return func() { e.stage(v, results) }
		})
		return
	}
	// Deadlines reflect only applied writes. After one in flight, the row may belong to a new lease
	// with the same ID, or be missing only until that write fails.
	if slices.ContainsFunc(e.leases, func(at *session) bool { return e.all.writing[at.id] > 0 }) {
		x.retryExclusively()
		return
	}
	v := x.newView(pipelined)
	results := e.run(v)
	if errors.Is(v.err, errLongScan) {
		v.close()
		x.retryExclusively()
		return
	}
	e.stage(v, results)
}

// current filters out leases that have since been revoked, because a new lease may reuse the ID.
func (e *leaseExpiry) current(leases []*session) (rest []*session) {
	for _, at := range leases {
		if e.all.known[at.id] == at {
			rest = append(rest, at)
		}
	}
	return rest
}

// run runs the procedures until the entry is full, and may be repeated. Get sees the rows that
// earlier procedures of the batch wrote, but scans do not, as Interpreter.Expire permits.
func (e *leaseExpiry) run(v *procedureView) (results []procedure.Result) {
	x, cfg, size := e.x, &e.x.w.r.table.cfg, 0
	e.ended, e.postponed = 0, false
	for _, at := range e.leases {
		x.proc, v.err = cfg.Interpreter.Parse(x.w.req.Key, cfg.Interpreter.Expire(at.id))
		if v.err != nil {
			return nil
		}
		result := x.runOn(v)
		if e.postponed = result.Postponed; e.postponed {
			break
		}
		size += rowBytes(result.Rows)
		if size > cfg.piece(maxPayloadBytes) && len(results) > 0 {
			break // the lease may need a whole entry
		}
		for i := range result.Rows {
			v.overlay(&result.Rows[i])
		}
		if len(result.Rows) > 0 {
			results = append(results, result)
		}
		if v.err != nil || result.Again {
			break
		}
		if e.ended++; size >= cfg.piece(maxPayloadBytes) {
			break
		}
	}
	return results
}

// stage adds the rows of all procedures to the open entry.
func (e *leaseExpiry) stage(v *procedureView, results []procedure.Result) {
	x, w, r := e.x, e.x.w, e.x.w.r
	defer v.close()
	if v.err != nil {
		r.table.cfg.Logger.Error("cannot expire leases", "range", r.id, "error", v.err)
		w.end(internalError(v.err))
		return
	}
	switch len(results) {
	case 0:
		w.end(&kv.Response{})
	case 1:
		x.finish(v, results[0])
	default:
		x.stageEach(v, results)
	}
}

// finished continues with the leases that did not fit, or with the next batch.
func (e *leaseExpiry) finished(resp *kv.Response) {
	r, s := e.x.w.r, e.all
	if r.sessions != s {
		return // leadership was lost; the next leader will expire these leases
	}
	if resp.Code != kv.CodeOK {
		for _, at := range e.current(e.leases) {
			s.expireLater(at)
		}
		return
	}
	s.metrics.expired.Add(uint64(e.ended))
	for _, at := range e.leases[:e.ended] {
		s.forget(at) // otherwise a lease whose row was already gone would be tracked forever
	}
	if rest := e.current(e.leases[e.ended:]); e.postponed {
		for _, at := range rest {
			s.expireLater(at)
			s.extend(at.id, s.passed+at.ttl, at.ttl)
		}
	} else {
		r.expireLeases(s, rest)
	}
	r.expireDue(s)
	r.advance()
}
