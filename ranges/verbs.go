package ranges

import (
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// verb holds the handlers for one request type. Package kv defines the verbs' names and semantics.
type verb struct {
	// check returns an error response if the request is invalid regardless of the range's state.
	check func(t *Table, req *kv.Request) *kv.Response
	// submit starts a valid request at the replica that contains its key.
	submit func(r *Replica, req *kv.Request, done func(*kv.Response))
	// onNode takes the place of submit if the request is not for one replica.
	onNode func(t *Table, req *kv.Request, done func(*kv.Response))
	// fill adds the request's single-key operations to w. It is set only for writes.
	fill func(w *write, req *kv.Request)
	// read serves a read once its iterator is open. It is set only for reads that access data.
	read func(rd *read, it *mvcc.Iterator) *kv.Response
	// cached is true if the response holds the key's newest value and can use the row cache.
	cached bool
	// frees reports whether a write only removes data, and is therefore accepted when disks are
	// full.
	frees func(req *kv.Request) bool
}

// newVerbs returns the verbs, indexed by their numbers.
//
//lint:allow func-length one table of all verbs
func newVerbs() []verb {
	always := func(*kv.Request) bool { return true }
	never := func(*kv.Request) bool { return false }
	verbs := make([]verb, len(kv.Verbs())+1)
	verbs[kv.VerbGet] = verb{
		check: checkKey, submit: (*Replica).submitRead, read: (*read).get, cached: true,
	}
	verbs[kv.VerbScan] = verb{
		check: checkScan, submit: (*Replica).submitRead, read: (*read).scan,
	}
	verbs[kv.VerbReadTimestamp] = verb{check: checkKey, submit: (*Replica).submitRead}
	verbs[kv.VerbNodeTimestamp] = verb{check: checkSpan, onNode: (*Table).submitNodeTimestamp}
	verbs[kv.VerbNodeRead] = verb{check: checkNodeRead, onNode: (*Table).submitNodeRead}
	verbs[kv.VerbCollectClocks] = verb{check: checkNothing, onNode: (*Table).submitCollectClocks}
	verbs[kv.VerbChooseSnapshot] = verb{
		check: checkChooseSnapshot, onNode: (*Table).submitChooseSnapshot,
	}
	verbs[kv.VerbPut] = verb{
		check: checkPut, submit: (*Replica).submitPut, frees: never,
		fill: func(w *write, req *kv.Request) {
			w.addKey(req, op{value: req.Value, lifetime: req.Lifetime})
		},
	}
	verbs[kv.VerbDelete] = verb{
		check: checkKey, submit: (*Replica).submitWrite, frees: always,
		fill: func(w *write, req *kv.Request) {
			w.addKey(req, op{tombstone: true})
		},
	}
	verbs[kv.VerbCompareAndSwap] = verb{
		check: checkCompareAndSwap, submit: (*Replica).submitWrite, frees: deletesIfEqual,
		fill: func(w *write, req *kv.Request) {
			w.addKey(req, op{
				value: req.Value, tombstone: deletesIfEqual(req), expect: req.Expect,
				expected: req.Expected, expectedVersion: req.ExpectedVersion,
				lifetime: req.Lifetime,
			})
		},
	}
	verbs[kv.VerbAtomic] = verb{
		check: checkAtomic, submit: (*Replica).submitWrite, frees: deletesOnly, fill: fillAtomic,
	}
	verbs[kv.VerbDeleteRange] = verb{
		check: checkDeleteRange, submit: (*Replica).submitDeleteRange, frees: always,
	}
	verbs[kv.VerbLock] = verb{
		check: checkLock, submit: (*Replica).submitWrite, frees: deletesOnly, fill: fillLock,
	}
	verbs[kv.VerbRefresh] = verb{check: checkRefresh, submit: (*Replica).submitRefresh}
	verbs[kv.VerbDecide] = verb{
		check: checkDecide, submit: (*Replica).submitEnding, frees: always,
	}
	verbs[kv.VerbResolve] = verb{
		check: checkResolve, submit: (*Replica).submitEnding, frees: always,
	}
	verbs[kv.VerbQueryLock] = verb{
		check: checkKey, submit: (*Replica).submitLockQuery, frees: always,
	}
	verbs[kv.VerbHeartbeat] = verb{
		check: checkKey, submit: (*Replica).submitHeartbeat, frees: always,
	}
	verbs[kv.VerbKeepAlive] = verb{check: checkKeepAlive, submit: (*Replica).submitKeepAlive}
	verbs[kv.VerbRun] = verb{
		check: checkProcedure, submit: (*Replica).submitRun, frees: deletesIfEqual, fill: fillRun,
	}
	verbs[kv.VerbAsk] = verb{
		check: checkProcedure, submit: (*Replica).submitRead, read: (*read).query,
	}
	verbs[kv.VerbReserve] = verb{
		check: checkReserve, submit: (*Replica).submitReserve, frees: always,
	}
	verbs[kv.VerbAdd] = verb{
		check: checkAdd, submit: (*Replica).submitWrite, frees: never, fill: fillAdd,
	}
	verbs[kv.VerbCommit] = verb{
		check: checkCommit, submit: (*Replica).submitWrite, frees: deletesOnly, fill: fillCommit,
	}
	verbs[kv.VerbExport] = verb{
		check: checkExport, submit: (*Replica).submitRead, read: (*read).export,
	}
	verbs[kv.VerbIngest] = verb{
		check: checkIngest, submit: (*Replica).submitIngest, frees: addsNoRows,
	}
	verbs[kv.VerbAbortRequest] = verb{
		check: checkAbortRequest, submit: (*Replica).submitAbortRequest, read: (*read).findRequest,
	}
	verbs[kv.VerbMode] = verb{check: checkMode, submit: (*Replica).submitMode, frees: always}
	return verbs
}

func checkNothing(*Table, *kv.Request) *kv.Response { return nil }

func checkKey(_ *Table, req *kv.Request) *kv.Response { return validateKey(req.Key) }

func checkSpan(_ *Table, req *kv.Request) *kv.Response { return validateSpan(req) }

func checkScan(_ *Table, req *kv.Request) *kv.Response {
	if d := req.Delimiter; d != nil && d.AnyByte && len(d.Bytes) > kv.MaxDelimiterSet {
		return invalid("the scan has too many delimiters")
	}
	return validateSpan(req)
}

func checkPut(t *Table, req *kv.Request) *kv.Response {
	if resp := validateKey(req.Key); resp != nil {
		return resp
	}
	if resp := t.validateValue(req, req.Key, req.Value); resp != nil {
		return resp
	}
	if startsSession(req) {
		if resp := checkKeepAlive(t, req); resp != nil {
			return resp
		}
	}
	return t.validateLifetime(req.Key, req.Lifetime, deletesIfEqual(req))
}

func checkCompareAndSwap(t *Table, req *kv.Request) *kv.Response {
	if req.Expect == kv.ExpectNothing || req.Expect > kv.ExpectExists {
		return invalid("compare-and-swap has an unknown comparison")
	}
	return checkPut(t, req)
}

func checkDeleteRange(_ *Table, req *kv.Request) *kv.Response {
	switch {
	case req.Timestamp == 0:
		return invalid("a range deletion requires a snapshot timestamp")
	case req.Identity.Client == 0:
		return invalid("a range deletion requires a write ID")
	}
	return validateSpan(req)
}

// checkAtomic validates the ops and checks of an atomic batch, lock request or commit.
func checkAtomic(t *Table, req *kv.Request) *kv.Response {
	resp := t.validateAtomic(req)
	for i := 0; i < len(req.Ops) && resp == nil; i++ {
		o := &req.Ops[i]
		switch resp = t.validateLifetime(o.Key, o.Lifetime, o.Delete); {
		case resp != nil || !o.Add:
		case o.Delete:
			resp = invalid("an operation cannot both add and delete")
		default:
			resp = validateIncrement(o.Value)
		}
		if resp != nil {
			resp.Operation = uint32(i + 1)
		}
	}
	return resp
}

func deletesIfEqual(req *kv.Request) bool { return req.Flags&kv.FlagDelete != 0 }

// deletesOnly reports whether a batch only deletes. The record of a request ID does not count: it
// is small, it expires, and most deletions through the public API have one.
func deletesOnly(req *kv.Request) bool {
	for i := range req.Ops {
		if o := &req.Ops[i]; !o.Delete && !kv.IsRequestRecord(o.Key) {
			return false
		}
	}
	return true
}

func fillAtomic(w *write, req *kv.Request) {
	w.addOps(req, 0)
	for _, spans := range [...]bool{false, true} {
		for _, c := range req.Checks {
			if len(c.End) > 0 == spans {
				w.compare(c)
			}
		}
	}
}
