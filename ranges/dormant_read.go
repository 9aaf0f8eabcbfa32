package ranges

import (
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Any replica of a dormant range serves gets, scans, exports, timestamp requests and the refreshes
// of transactions. It fixes the timestamp, has its mark confirmed at it, and reads through a view,
// which takes the steps of any other read. Replica.afterOpen checks that the mark is still there.
// Package dormant explains why that is linearizable.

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

// isReadOften counts a request for a dormant range, and reports whether to load the range for it.
func (t *Table) isReadOften(e *dormant.Entry, req *kv.Request) bool {
	z := &t.dormancy
	return isRepeatable(req) && z.marks.CountGet(e, uint8(z.step.Load()/getPeriod)) >= wakingGets &&
		z.marks.MayElect(e)
}

// readDormant serves a request from a dormant replica. It returns false if the request needs the
// range's leader.
func (t *Table) readDormant(e *dormant.Entry, req *kv.Request, done func(*kv.Response)) bool {
	switch req.Verb {
	case kv.VerbGet, kv.VerbScan, kv.VerbExport, kv.VerbReadTimestamp:
	case kv.VerbRefresh:
		return t.refreshDormant(e, req, done)
	default:
		if req.IsHold() || req.Verb == kv.VerbReserve && req.Flags&kv.FlagDone != 0 {
			t.holdDormant([]byte(e.Mark.End()), req, done)
			return true
		}
		return false
	}
	view := t.viewOf(e)
	s := view.state.Load()
	rd := &read{r: view, req: req, term: s.term, ts: req.Timestamp, word: missed}
	// A new timestamp is exact (kv.ExactIn): a confirmed mark has no locks, all of its versions are
	// below the timestamp, and any later leader writes above it.
	rd.generation = ids.Generation(s.desc.GetGeneration())
	if (s.offline() || rd.ts != 0 && s.hides(req.Key, rd.ts)) && req.Epoch == 0 &&
		!rd.isExport() && rd.verb().read != nil {
		return false // only the mode and the closed spans, which the mark lacks, can decide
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
	confirmAt := rd.ts
	if rd.idle = rd.checksQuiet(); rd.idle && err == nil {
		confirmAt, err = t.cfg.Clock.Now() // as for a refresh
	}
	if err != nil {
		rd.answer(t.versionError(req.Timestamp, err))
		return true
	}
	return t.whenConfirmed(view, req, confirmAt, done, func() {
		if resp := rd.admit(s); resp != nil {
			rd.answer(resp)
		} else {
			view.reads.push(rd, view)
		}
	})
}

// refreshDormant is readDormant for a refresh. That must find every write that was acknowledged
// before it began, whatever its version, so the mark is confirmed at a new timestamp.
func (t *Table) refreshDormant(e *dormant.Entry, req *kv.Request, done func(*kv.Response)) bool {
	view := t.viewOf(e)
	s := view.state.Load()
	f := &refresh{r: view, req: req, done: done}
	if f.begin(s); !holdsCheck(s.desc, f.reads[0]) {
		f.answer(t.wrongRange(req.Key, req.End))
		return true
	}
	if t.cfg.Clock.Update(f.at()) != nil {
		return false // the leader refuses it
	}
	ts, err := t.cfg.Clock.Now()
	if err != nil {
		f.answer(clockError(err))
		return true
	}
	return t.whenConfirmed(view, req, ts, done, func() {
		if f.proven = f.mayBeProven(); f.proven { // nothing has happened since the stamp
			f.succeed()
		} else {
			t.cfg.Execute(func() { f.validate(s) })
		}
	})
}

// whenConfirmed calls serve once a view's mark is confirmed at ts. If that fails, it redirects the
// request, or submits it again to the loaded replica. It returns false, and does nothing, if the
// request needs a leader.
func (t *Table) whenConfirmed(
	view *Replica, req *kv.Request, ts hlc.Timestamp, done func(*kv.Response), serve func(),
) bool {
	// Only a leader may find that a key has expired. A confirmation does not advance the clocks of
	// a minority, so one of them could serve the key again afterwards.
	e := view.sleeper.mark
	if due := e.Mark.Header().ExpiryDue; due != 0 && ts.Wall() >= due {
		return false
	}
	refuse := func(resp *kv.Response) {
		resp.ID = req.ID
		done(resp)
	}
	t.dormancy.marks.Confirm([]*dormant.Entry{e}, ts, func(outcomes []dormant.Outcome) {
		switch {
		case outcomes[0] == dormant.Confirmed:
			t.dormancy.reads.Add(1)
			serve()
		case outcomes[0] == dormant.Unreachable && req.Flags&kv.FlagAnyCopy == 0:
			// An election would fail too, and a scan must not load every range to find that out.
			refuse(view.notLeader(false))
		default: // a loaded replica serves a follower read even without a quorum
			t.cfg.Execute(func() {
				if r, refusal := t.loadForRequest(e); r == nil {
					refuse(refusal)
				} else {
					t.Submit(req, done)
				}
			})
		}
	})
	return true
}
