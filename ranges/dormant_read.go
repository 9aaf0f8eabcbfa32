package ranges

import (
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Any replica of a dormant range serves gets, scans, exports and timestamp requests. It fixes the
// timestamp, has its mark confirmed at it, and reads through a view, which takes the steps of any
// other read. Replica.afterOpen checks that the mark is still there. Package dormant explains why
// that is linearizable.

// A range that serves so many gets in a period of so many steps is loaded, so that further gets use
// its lease and need no round trip.
const (
	wakingGets = 4
	getPeriod  = 8
)

// stateOfMark returns those parts of a dormant replica's state that reads depend on.
func stateOfMark(c *dormant.Contents) *state {
	s := &state{
		desc: c.Descriptor, applied: c.Index, term: c.Term, threshold: c.Threshold,
		data: mvcc.Delta{Stats: mvcc.StatsFromProto(c.Stats)}, lead: leadership{term: c.Term},
	}
	if c.Offline || c.NotBefore != 0 {
		s.mode = &metapb.RangeMode{NotBefore: uint64(c.NotBefore)}
		if c.Offline {
			s.mode.Mode = metapb.Mode_MODE_OFFLINE
		}
	}
	return s
}

// viewOf returns a stand-in for a dormant replica.
func (t *Table) viewOf(e *dormant.Entry) *Replica {
	c := e.Mark.Decode()
	r := &Replica{id: c.Range, table: t}
	r.sleeper.mark = e
	r.state.Store(stateOfMark(c))
	r.load.current.Store(&loadSample{}) // so that the table does not track its load
	return r
}

// isRepeatable reports whether a read is of the kind that a client sends to the same range again
// and again. That excludes the pages of a long scan, and the scan with which a watch finds a
// leader.
func isRepeatable(req *kv.Request) bool {
	probe := req.Limit == 1 && req.Flags&kv.FlagKeysOnly != 0
	return req.Verb == kv.VerbGet || req.Verb == kv.VerbScan && req.Timestamp == 0 && !probe
}

// readDormant serves a request from a dormant replica. It returns false if the request needs the
// range's leader.
func (t *Table) readDormant(e *dormant.Entry, req *kv.Request, done func(*kv.Response)) bool {
	switch req.Verb {
	case kv.VerbGet, kv.VerbScan, kv.VerbExport, kv.VerbReadTimestamp:
	default:
		return false
	}
	z := &t.dormancy
	if isRepeatable(req) && z.marks.CountGet(e, uint8(z.step.Load()/getPeriod)) >= wakingGets &&
		z.marks.MayElect(e) {
		return false
	}
	view := t.viewOf(e)
	s := view.state.Load()
	rd := &read{r: view, req: req, term: s.term, ts: req.Timestamp, word: missed}
	if s.offline() && req.Epoch == 0 && !rd.isExport() && rd.verb().read != nil {
		return false // the refusal quotes parts of the mode that the mark lacks
	}
	rd.done = func(resp *kv.Response) {
		view.notifyLoad()
		done(resp)
	}
	var err error
	switch {
	case rd.ts != 0:
		err = t.cfg.Clock.Update(rd.ts)
	case s.mayExpire():
		rd.ts, err = t.currentTime()
	default:
		rd.ts, err = t.cfg.Clock.Now()
	}
	if err != nil {
		rd.answer(t.versionError(req.Timestamp, err))
		return true
	}
	// Only a leader may find that a key has expired. A confirmation does not advance the clocks of
	// a minority, so one of them could serve the key again afterwards.
	if due := e.Mark.Header().ExpiryDue; due != 0 && rd.ts.Wall() >= due {
		return false
	}
	z.marks.Confirm([]*dormant.Entry{e}, rd.ts, func(all []dormant.Outcome) {
		rd.confirmed(all[0], done)
	})
	return true
}

// confirmed continues a read from a view. done is the request's own callback.
func (rd *read) confirmed(outcome dormant.Outcome, done func(*kv.Response)) {
	view, t := rd.r, rd.r.table
	switch {
	case outcome == dormant.Confirmed:
		t.dormancy.reads.Add(1)
		if resp := rd.admit(view.state.Load()); resp != nil {
			rd.answer(resp)
		} else {
			view.reads.push(rd, view)
		}
	case outcome == dormant.Unreachable && rd.req.Flags&kv.FlagAnyCopy == 0:
		// An election would fail too, and a scan must not load every range to find that out.
		rd.answer(view.notLeader(false))
	default: // a loaded replica serves a follower read even without a quorum
		t.cfg.Execute(func() {
			if r, refusal := t.loadForRequest(view.sleeper.mark); r == nil {
				rd.answer(refusal)
			} else {
				t.Submit(rd.req, done)
			}
		})
	}
}
