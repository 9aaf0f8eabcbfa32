package ranges

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// Submit routes and runs a request. done is called exactly once, on any goroutine and possibly
// before Submit returns, and must not block. Submit never waits for another node or a latch, but it
// may read from disk. The request must not be modified until done is called, and the response may
// alias it.
func (t *Table) Submit(req *kv.Request, done func(*kv.Response)) {
	r := t.route(req, done)
	if r != nil {
		t.verbs[req.Verb].submit(r, req, done)
	}
}

// route returns the replica for a request, or handles the request and returns nil.
func (t *Table) route(req *kv.Request, done func(*kv.Response)) *Replica {
	resp := t.validate(req)
	if resp == nil && t.verbs[req.Verb].onNode != nil {
		t.verbs[req.Verb].onNode(t, req, done)
		return nil
	} else if resp == nil && req.Verb == kv.VerbScan && quietSince(req) != 0 {
		t.submitQuietScan(req, done)
		return nil
	} else if resp == nil {
		r, e := t.peekFor(req)
		if e != nil {
			if !t.isReadOften(e, req) && t.readDormant(e, req, done) {
				return nil
			}
			r, resp = t.loadForRequest(e)
		}
		if r != nil {
			return r.accept(req, done)
		}
		if resp == nil {
			resp = t.wrongRange(routeKey(req), req.End)
		}
	}
	resp.ID = req.ID
	done(resp)
	return nil
}

func (t *Table) peekFor(req *kv.Request) (*Replica, *dormant.Entry) {
	if req.Verb == kv.VerbScan && req.Flags&kv.FlagReverse != 0 {
		return t.peek(req.End, true)
	}
	return t.peek(routeKey(req), false)
}

// accept returns r, or nil if it holds the request back until the range has elected a leader.
func (r *Replica) accept(req *kv.Request, done func(*kv.Response)) *Replica {
	r.touch()
	if r.sleeper.waking.Load() && r.awaitLeader(func() { r.table.Submit(req, done) }) {
		return nil
	}
	if req.Trace != nil {
		req.Trace.Range = r.id
	}
	return r
}

// submitWrite runs the part of a write that may read from disk, on the caller's goroutine.
func (r *Replica) submitWrite(req *kv.Request, done func(*kv.Response)) {
	defer r.stopTimer(r.startTimerAt(req.Identity.Sequence + req.ID))
	w := newWrite(r, req, done)
	if resp := r.admitWrite(req); resp != nil {
		w.answer(resp)
		return
	}
	if resp := r.checkKeys(w, r.descriptor()); resp != nil {
		w.answer(resp)
		return
	}
	if canary.On(canary.ModeCheckedAtAdmission) {
		if resp := r.state.Load().refuseByMode(req, routeKey(req)); resp != nil {
			w.answer(resp)
			return
		}
	}
	if w.needsPrefetch() {
		if err := w.prefetch(); err != nil {
			w.answer(internalError(err))
			return
		}
	}
	if err := r.enqueue(w, w.bytes()); err != nil {
		w.answer(r.enqueueError(err))
	}
}

// admitWrite refuses writes that this node cannot accept now, which includes applying backpressure
// during an engine write stall. It advances the clock past the write ID's floor and the request's
// timestamp, so that the write's versions are above both.
func (r *Replica) admitWrite(req *kv.Request) *kv.Response {
	s := r.state.Load()
	switch {
	case !s.leads():
		return r.notLeader(false)
	case r.table.cfg.Store.WriteStalled():
		return overLimit("writes are stalled until the storage engine has flushed earlier ones")
	}
	if resp := cmp.Or(r.refuseFull(s, req), r.table.refuseOverQuota(req)); resp != nil {
		return resp
	}
	above := max(req.Identity.Floor, req.Timestamp)
	switch {
	case canary.On(canary.TxnWritesBelowReads):
		above = req.Timestamp
	case canary.On(canary.TxnCommitsBelowLocks):
		above = req.Identity.Floor
	}
	if err := r.table.cfg.Clock.Update(above); err != nil {
		return clockError(err)
	}
	return nil
}

// refuseWrite checks leadership and bounds on the Raft worker, before and after a write waits.
func (r *Replica) refuseWrite(w *write) *kv.Response {
	s := r.state.Load()
	if !s.leads() || w.term != 0 && w.term != s.lead.term {
		return r.notLeader(false)
	}
	return r.checkKeys(w, s.desc)
}

// refuseFrozen refuses a write to a frozen range. While this node drives the merge, the range is
// latched and new writes wait for it like other requests. A write that already has its latches, or
// that arrives when nothing is latched, is told to retry soon.
func (r *Replica) refuseFrozen(letIn bool) *kv.Response {
	if r.state.Load().frozen() && (letIn || r.latches.Free()) {
		return r.notLeader(false)
	}
	return nil
}

// checkKeys checks that the range contains all of a write's keys. It returns CodeWrongRange if it
// contains none, and CodeCrossRange if it contains only some.
func (r *Replica) checkKeys(w *write, d *metapb.RangeDescriptor) *kv.Response {
	inside := 0
	for i := range w.ops {
		if d.Holds(w.ops[i].key) {
			inside++
		}
	}
	for i := range w.spans {
		if inside > 0 && !d.HoldsSpan(w.spans[i].Key, w.spans[i].End) {
			inside = -1
		}
	}
	switch inside {
	case len(w.ops):
		return nil
	case 0:
		return r.table.wrongRange(w.ops[0].key, nil)
	}
	return &kv.Response{
		Code:    kv.CodeCrossRange,
		Message: "the keys of an atomic batch must lie in one range",
	}
}

// routeKey returns the key by which a request is routed.
func routeKey(req *kv.Request) []byte {
	if req.Verb.Keys() == kv.KeysOfOps {
		return req.Ops[0].Key
	}
	return req.Key
}

// validate refuses requests that are invalid regardless of the range's state.
func (t *Table) validate(req *kv.Request) *kv.Response {
	if !req.Verb.Known() {
		return &kv.Response{Code: kv.CodeUnknownVerb, Message: "unknown verb or field: use a client of the node's release, or of the previous one"}
	}
	return t.verbs[req.Verb].check(t, req)
}

func validateKey(key []byte) *kv.Response {
	switch {
	case len(key) == 0 || key[0] < kv.SystemPrefix || key[0] >= kv.EndPrefix:
		return invalid("key outside the keyspace")
	case len(key) > kv.MaxKeyBytes+1: // plus the prefix byte
		return tooLarge(fmt.Sprintf("the key has %d bytes, the limit is %d", len(key)-1,
			kv.MaxKeyBytes))
	}
	return nil
}

func validateSpan(req *kv.Request) *kv.Response {
	if resp := validateKey(req.Key); resp != nil {
		return resp
	}
	if bytes.Compare(req.End, []byte{kv.EndPrefix}) > 0 || bytes.Compare(req.Key, req.End) >= 0 {
		return invalid("span is empty or ends outside the keyspace")
	}
	if len(req.End) > kv.MaxKeyBytes+2 {
		// plus the prefix, and one byte for the successor of the longest key
		return tooLarge("the span's end key exceeds the key size limit")
	}
	return nil
}

func validateCheck(c kv.Check) *kv.Response {
	if len(c.End) == 0 {
		return validateKey(c.Key)
	}
	return validateSpan(&kv.Request{Key: c.Key, End: c.End})
}

// validateValue checks the size of a value that req writes to key.
//
// The cluster's lowest limit is only for new values of users. Like a quota, it spares restores and
// standbys, whose values were accepted before. It is checked first, so that an error never names a
// size that would be refused too. Nothing else checks a value, so a node reads, applies and moves
// those of any size.
func (t *Table) validateValue(req *kv.Request, key, value []byte) *kv.Response {
	restores := req.ExceedsQuota || req.Epoch != 0
	if t.cfg.LowestValueLimit != nil && key[0] == kv.UserPrefix && !restores {
		limit, of := t.cfg.LowestValueLimit()
		if len(value) > limit && limit < t.cfg.MaxValueBytes {
			resp := tooLarge(fmt.Sprintf("the value has %d bytes, the limit is %d (%v has the cluster's lowest --max-value-size, whose default depends on a node's memory): split the value, or raise that limit", len(value), limit, of))
			resp.Found = true // see kv.Response.RefusedAsNewValue
			return resp
		}
	}
	if len(value) > t.cfg.MaxValueBytes {
		return tooLarge(fmt.Sprintf("the value has %d bytes, the limit is %d (set by --max-value-size on the nodes)", len(value), t.cfg.MaxValueBytes))
	}
	return nil
}

func (t *Table) validateAtomic(req *kv.Request) *kv.Response {
	if len(req.Ops) == 0 {
		return invalid("the atomic batch has no operations")
	}
	if len(req.Ops) > kv.MaxAtomicOps || len(req.Checks) > kv.MaxAtomicOps {
		return tooLarge(fmt.Sprintf("the atomic batch has %d operations and %d checks, the limit is %d of each", len(req.Ops), len(req.Checks), kv.MaxAtomicOps))
	}
	total, singles := 0, len(req.Ops)
	keys := make(map[string]struct{}, len(req.Ops))
	for i := range req.Ops {
		op := &req.Ops[i]
		resp := validateKey(op.Key)
		if resp == nil {
			resp = t.validateValue(req, op.Key, op.Value)
		}
		if resp == nil && op.Expect > kv.ExpectUnwritten {
			resp = invalid("an operation has an unknown comparison type")
		}
		if resp != nil {
			resp.Operation = uint32(i + 1)
			return resp
		}
		keys[string(op.Key)] = struct{}{}
		total += len(op.Key) + len(op.Value)
	}
	for i := range req.Checks {
		c := &req.Checks[i]
		if resp := validateCheck(*c); resp != nil {
			return resp
		}
		if len(c.End) == 0 {
			keys[string(c.Key)] = struct{}{}
			singles++
		}
	}
	if len(keys) != singles {
		return invalid("the atomic batch contains a key twice")
	}
	if limit := max(maxAtomicBytes, t.cfg.MaxValueBytes); total > limit {
		return tooLarge(fmt.Sprintf("the atomic batch has %d bytes of keys and values, the limit is %d", total, limit))
	}
	return nil
}

// Error responses. Each indicates whether the attempt may still be applied.

func invalid(message string) *kv.Response {
	return &kv.Response{Code: kv.CodeInvalid, Message: message}
}

func tooLarge(message string) *kv.Response {
	return &kv.Response{Code: kv.CodeTooLarge, Message: message}
}

func unavailable(message string) *kv.Response {
	return &kv.Response{
		Code: kv.CodeUnavailable, RetryAfterMillis: retryMillis, Message: message,
	}
}

func overloaded() *kv.Response {
	return &kv.Response{Code: kv.CodeOverloaded, RetryAfterMillis: retrySoonMillis}
}

// overLimit returns the backpressure response for a request that exceeds the named limit.
func overLimit(limit string) *kv.Response {
	resp := overloaded()
	resp.Message = "overloaded: " + limit
	return resp
}

// refusalError carries a refusal for lack of memory to internalError.
type refusalError struct{ response *kv.Response }

func (e refusalError) Error() string { return e.response.Message }

// internalError is the response to a request that failed on this node. A disk error is retryable,
// because the node is about to transfer its leaderships to healthy nodes. A write may have failed
// while looking for its own earlier attempt, so its outcome is reported as unknown.
func internalError(err error) *kv.Response {
	if refusal, ok := errors.AsType[refusalError](err); ok {
		return refusal.response
	}
	if store.IsDiskError(err) {
		resp := unavailable("disk error: " + store.Explain(err).Error())
		resp.MaybeApplied = true
		return resp
	}
	return &kv.Response{Code: kv.CodeInternal, Message: err.Error()}
}

func belowThreshold() *kv.Response {
	return &kv.Response{
		Code:    kv.CodeBelowThreshold,
		Message: "data at that version is no longer kept: nodes keep old versions for their --gc-window, or for a minute on a nearly full disk or in a prefix that has reached its quota or is about to, and versions from another cluster or from before this one was created are not valid; read newer data, or read all keys again",
	}
}

// notLeader returns a redirect to the presumed leader. maybe is true if the attempt may still be
// applied.
func (r *Replica) notLeader(maybe bool) *kv.Response {
	s := r.state.Load()
	if s.into != 0 {
		// The range was merged into a local range, so redirect the client with that range's
		// descriptor.
		resp := r.table.wrongRange(s.desc.GetStart(), s.desc.GetEnd())
		resp.MaybeApplied = maybe
		return resp
	}
	if m := r.table.diverged.get(r.id); m != nil {
		resp := divergedResponse(m)
		resp.MaybeApplied = maybe
		return resp
	}
	resp := &kv.Response{Code: kv.CodeNotLeader, MaybeApplied: maybe}
	if s.destroyed || s.lead.isLeader {
		// The replica is a leader that is unready or frozen, or it was destroyed and knows no
		// leader. In both cases the client should retry soon.
		resp.RetryAfterMillis = retrySoonMillis
	}
	if !s.destroyed {
		resp.Leader = s.leaderNode()
		if resp.Leader != 0 && !r.table.host.IsLive(resp.Leader) {
			resp.Leader = 0 // the group may not have noticed that its leader is down
		}
	}
	if resp.Leader != 0 && !s.lead.isLeader {
		// Requests are routed by key alone, so nothing else tells a client that has missed a split
		// why its hint for one half is wrong for the other.
		resp.Descriptors = marshalDescriptors(s.desc)
	}
	if s.lead.transferee != 0 {
		resp.RetryAfterMillis = retryMovingMillis
	}
	if g := r.raft.Load(); g != nil && resp.Leader == 0 && !s.destroyed {
		g.PrioritizeElection()
	}
	return resp
}

// lockWaitFailed returns the response for a request whose latch wait was aborted.
func (r *Replica) lockWaitFailed() *kv.Response {
	if !r.state.Load().leads() {
		return r.notLeader(false)
	}
	resp := overloaded()
	resp.RetryAfterMillis, resp.Waits.LockMicros = retryMillis, 1
	resp.Message = "the key is " + r.lockWaitCause()
	return resp
}

// enqueueError converts an error from the Raft worker's inbox into a response. The request was not
// started.
func (r *Replica) enqueueError(err error) *kv.Response {
	if errors.Is(err, multiraft.ErrStopped) {
		return r.notLeader(false)
	}
	return overLimit("too many bytes of requests and messages are queued for this node's Raft workers")
}

// readError converts a failure to confirm leadership into a response.
func (r *Replica) readError(err error) *kv.Response {
	if errors.Is(err, multiraft.ErrOverloaded) {
		return overLimit("too many reads of the range are waiting for a quorum")
	}
	return r.notLeader(false)
}

// versionError returns the response to a read at a version too far ahead of the local clock.
// Another node's clock may accept the version, so the error is normally retryable. If the version
// is too far ahead for any node to have issued it, the error is permanent, so that the client does
// not retry forever.
func (t *Table) versionError(version hlc.Timestamp, err error) *kv.Response {
	ahead := version.Wall() - t.cfg.Clock.Tolerated().Wall()
	if errors.Is(err, hlc.ErrTooFarAhead) && ahead > kv.FutureVersion.Milliseconds() {
		return invalid(fmt.Sprintf("version %d is in the future, so it cannot have come from this cluster", version))
	}
	return clockError(err)
}

// clockError converts a clock error (a rejected timestamp, or a failure to issue one) into a
// response.
func clockError(err error) *kv.Response {
	if errors.Is(err, hlc.ErrTooFarAhead) {
		return unavailable("the request's timestamp is too far ahead of this node's clock")
	}
	return unavailable(err.Error())
}

// wrongRange returns a redirect with the local ranges that overlap [start, end), or contain start
// if end is empty.
func (t *Table) wrongRange(start, end []byte) *kv.Response {
	return &kv.Response{
		Code: kv.CodeWrongRange, Descriptors: marshalDescriptors(t.overlapping(start, end)...),
	}
}

func marshalDescriptors(all ...*metapb.RangeDescriptor) (marshalled [][]byte) {
	for _, d := range all {
		if data, err := proto.Marshal(d); err == nil {
			marshalled = append(marshalled, data)
		}
	}
	return marshalled
}

// overlapping returns up to 16 descriptors of initialized local replicas that overlap [start, end),
// in key order.
func (t *Table) overlapping(start, end []byte) []*metapb.RangeDescriptor {
	if len(end) == 0 {
		end = append(append([]byte{}, start...), 0)
	}
	const maxDescriptors = 16
	var found []*metapb.RangeDescriptor
	t.mu.RLock()
	defer t.mu.RUnlock()
	t.mu.spans.visit(start, end, func(r *Replica) bool {
		found = append(found, r.descriptor())
		return len(found) < maxDescriptors
	})
	for _, e := range t.dormancy.marks.Within(start, end, maxDescriptors) {
		found = append(found, e.Mark.Decode().Descriptor)
	}
	slices.SortFunc(found, func(a, b *metapb.RangeDescriptor) int {
		return bytes.Compare(a.GetStart(), b.GetStart())
	})
	return found[:min(len(found), maxDescriptors)]
}
