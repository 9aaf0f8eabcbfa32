package ranges

import (
	"bytes"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// read is a get, scan or timestamp request in progress. The order of its steps makes it
// linearizable:
//
//   - Fix the timestamp and advance the clock to it.
//   - Confirm leadership with the lease (read_lease.go) or a ReadIndex. The ReadIndex frames carry
//     a stamp at or above the timestamp, so any later leader writes above it.
//   - Wait until the committed entries are applied, and check the bounds.
//   - Wait for the writes in flight at or below the timestamp.
//   - Open the iterator and check again.
type read struct {
	r          *Replica
	req        *kv.Request
	done       func(*kv.Response)
	term       ids.Term // the term in which ts was fixed
	ts         hlc.Timestamp
	start, end []byte // clipped to the range; an empty end means the single key start
	leased     bool   // served under the lease, without a ReadIndex
	follower   bool   // served as a follower read
	raised     bool   // ts was raised to a commit timestamp; see awaitsCommits
	keepAlive  bool   // a keep-alive's read of its session, which bypasses the read queue

	// For a get's quiet check; see read_quiet.go.
	idle  bool          // the key was found without a write or lock in flight, after ts was fixed
	held  bool          // a hold has kept the key stable
	newer hlc.Timestamp // the key's newest version, if that is above ts

	queued time.Duration  // when a scan entered the read queue
	it     *mvcc.Iterator // set by readView.open

	// Used on the caller's goroutine; see read_lease.go.
	expires    bool           // the range has versions with an expiry
	handled    bool           // answered, or handed to another goroutine
	inline     bool           // answered
	slow       bool           // must go to the Raft worker
	cached     bool           // a get that uses the row cache instead of bypassing it
	hash       uint64         // hash of a get's key
	word       uint64         // value of the key's stripe counters before ts was fixed
	generation ids.Generation // the range's generation before ts was fixed
	state      *state         // the state loaded after the lease check
}

// submitRead begins a read on the caller's goroutine.
func (r *Replica) submitRead(req *kv.Request, done func(*kv.Response)) {
	r.beginRead(read{r: r, req: req, done: done})
}

func (r *Replica) beginRead(rd read) {
	b := &leaseReads{table: r.table}
	b.one[0] = rd
	b.list = b.one[:]
	b.begin()
}

// queue hands the read to the Raft worker.
func (rd *read) queue() {
	rd.handled = true // set first, since the worker may run it immediately
	rd.r.traceQueued(rd.req)
	if err := rd.r.enqueue(rd, 64+len(rd.req.Key)+len(rd.req.End)); err != nil {
		rd.answer(rd.r.enqueueError(err))
	}
}

// Run confirms leadership in the term in which the timestamp was fixed. Leadership in another term
// proves nothing. The caller's goroutine may have fixed the timestamp after that term had ended,
// with a clock behind writes that the next leader had acknowledged, and this replica may have been
// re-elected since. If the read's own term is confirmed, no later leader was elected before the
// read arrived, and all writes acknowledged by earlier leaders are below the clock at the election.
//
// A lease read need not wait here for committed entries to be applied. This leader's proposals hold
// latches until they are applied, and earlier entries are applied before a leader becomes ready. A
// timestamp request does not wait for latches, however, so it must not use the lease during a
// split.
func (rd *read) Run() {
	r := rd.r
	s := r.state.Load()
	if s.lead.term != rd.term {
		rd.answer(r.notLeader(false))
		return
	}
	if c := (kv.Check{Key: rd.req.Key}); rd.releasesHold() {
		rd.held = r.isHeld(rd.req.Ticket, c, quietSince(rd.req))
		r.releaseHolds(rd.req.Ticket, c)
	}
	pass := rd.req.Verb == kv.VerbReadTimestamp && r.inFlight.splits.Load() > 0
	if !pass && s.leads() && r.holdsLease(rd.term, rd.ts) {
		rd.leased = true
		rd.Granted()
		return
	}
	r.readIndex(rd)
}

// holdsLease reports whether this replica holds the lease in term for a read at ts, or for no
// particular timestamp if ts is 0. The clock must already have been advanced to ts.
func (r *Replica) holdsLease(term ids.Term, ts hlc.Timestamp) bool {
	return r.table.lease(r, term, ts) == multiraft.LeaseHeld
}

// groupLease is the implementation of Table.lease outside of tests.
func groupLease(r *Replica, term ids.Term, ts hlc.Timestamp) multiraft.LeaseState {
	g := r.raft.Load()
	if g == nil || r.table.cfg.QuorumReads {
		return multiraft.LeaseNone // the group does not exist yet, or leases are disabled
	}
	return g.Lease(term, ts)
}

// confirm calls w once leadership is confirmed and every entry committed so far is applied or holds
// latches. ts is the timestamp at which the response must remain valid, or 0. It must run on the
// Raft worker.
func (r *Replica) confirm(ts hlc.Timestamp, w multiraft.ReadWaiter) {
	if s := r.state.Load(); s.leads() && r.holdsLease(s.lead.term, ts) {
		w.ReadReady(nil)
		return
	}
	r.readIndex(w)
}

// ReadReady continues the read when a ReadIndex has confirmed leadership.
func (rd *read) ReadReady(err error) {
	if err != nil {
		rd.answer(rd.r.readError(err))
		return
	}
	if canary.On(canary.ReadIndexLate) && rd.req.Timestamp == 0 {
		if rd.ts, err = rd.r.table.cfg.Clock.Now(); err != nil {
			rd.answer(clockError(err))
			return
		}
	}
	rd.Granted()
}

// Granted checks the current bounds and waits for writes in flight at or below the timestamp. It
// runs again after each wait, because a split may have been applied in the meantime.
func (rd *read) Granted() {
	r := rd.r
	rd.word = missed // only a get that has found its stripe idle caches its row
	s := r.state.Load()
	if !s.lead.isLeader || s.destroyed || !s.initialized() || s.missesLocks() {
		rd.answer(r.notLeader(false))
		return
	}
	if s.frozen() {
		// If this node is driving the merge, wait for it to finish.
		rd.start, rd.end = s.desc.GetStart(), s.desc.GetEnd()
		if !r.latches.Await(string(rd.start), string(rd.end), latch.EveryRead, rd) {
			rd.answer(r.notLeader(false))
		}
		return
	}
	if rd.awaitsCommits() {
		return
	}
	if resp := rd.admit(s); resp != nil {
		rd.answer(resp)
		return
	}
	if !rd.readBelowWrites(s) && !r.latches.Idle() && !rd.passesLocks() &&
		r.latches.Await(string(rd.latchedFrom(s)), string(rd.end), rd.ts, rd) {
		return
	}
	if invariant.Enabled {
		rd.assertUnlocked()
	}
	rd.idle = rd.checksQuiet() && r.isIdle(rd.req.Key)
	r.reads.push(rd, r)
}

// missesLocks reports whether this leader has yet to load the range's locks (loadTxns). A quorum
// may confirm its leadership before then, and a read would miss the locks.
func (s *state) missesLocks() bool {
	return !s.lead.ready && !canary.On(canary.TxnReadsBeforeLocks)
}

// readBelowWrites lowers a keyspace query's timestamp below the writes in flight, because every
// write to a keyspace would otherwise delay every query.
//
// This is linearizable. A keyspace has no locks and no expiries, so its log orders everything that
// a client can see, and the query waits if a write in flight may be committed. A get never passes a
// write: expiries and the quiet check (read_quiet.go) rely on that.
func (rd *read) readBelowWrites(s *state) bool {
	if rd.req.Verb != kv.VerbAsk || !rd.newestWanted() || canary.On(canary.ReadSkipsLatches) {
		return false
	}
	ts, ok := rd.r.latches.Below(string(rd.req.Key), rd.ts)
	if !ok || ts <= s.threshold || ts < rd.ts && rd.r.group().MayTrailFollowers() {
		return false
	}
	rd.ts = ts
	return true
}

// admit checks the bounds and clips the span to them. It returns a response if there is nothing to
// read.
func (rd *read) admit(s *state) *kv.Response {
	if rd.choosesSnapshot() && !s.desc.HoldsSpan(rd.req.Key, rd.spanEnd()) {
		return rd.r.table.wrongRange(rd.req.Key, rd.req.End)
	}
	if rd.req.Verb == kv.VerbReadTimestamp {
		rd.witness()
		rd.r.load.reads.add(1, 0) // a timestamp request has no key to sample
		return &kv.Response{Timestamp: rd.ts}
	}
	return rd.clip(s.desc)
}

// witness reports a served read to Config.Witness, if set.
func (rd *read) witness() {
	switch w := rd.r.table.cfg.Witness; {
	case w == nil:
	case rd.follower:
		w.FollowerRead(rd.r.id, rd.term, rd.ts)
	default:
		w.Read(rd.r.id, rd.term, rd.ts, rd.leased)
	}
}

// witnessWrite reports an evaluated write to Config.Witness, if set.
func (r *Replica) witnessWrite(ts hlc.Timestamp) {
	if w := r.table.cfg.Witness; w != nil {
		w.Write(r.id, r.state.Load().lead.term, ts)
	}
}

// choosesSnapshot reports whether this read's timestamp becomes the snapshot timestamp for its
// whole span. Such a span must lie within this range. If it were clipped, the client would use the
// timestamp for the rest of the span too, where another leader may have acknowledged a write above
// this leader's clock. An export tells its client where it was clipped.
func (rd *read) choosesSnapshot() bool {
	return rd.req.Verb == kv.VerbReadTimestamp ||
		rd.req.Verb.Keys() == kv.Span && rd.req.Timestamp == 0 && !rd.isExport()
}

// spanEnd returns the exclusive end of the request's span, or of its single key.
func (rd *read) spanEnd() []byte {
	if len(rd.req.End) > 0 {
		return rd.req.End
	}
	return append(bytes.Clone(rd.req.Key), 0)
}

// Aborted is called if leadership is lost while the read waits, or its wait for a lock times out.
func (rd *read) Aborted() { rd.answer(rd.r.lockWaitFailed()) }

// clip clips the span to the range. It returns an error response if the range does not contain the
// read's starting key.
func (rd *read) clip(d *metapb.RangeDescriptor) *kv.Response {
	req := rd.req
	rd.start, rd.end = req.Key, nil
	if req.Verb.Keys() == kv.OneKey {
		if !d.Holds(req.Key) && !canary.On(canary.SkipBoundsRecheck) {
			return rd.r.table.wrongRange(req.Key, nil)
		}
		return nil
	}
	rd.end = req.End
	if canary.On(canary.SkipBoundsRecheck) {
		return nil
	}
	if req.Flags&kv.FlagReverse != 0 {
		if bytes.Compare(d.GetStart(), req.End) >= 0 || bytes.Compare(req.End, d.GetEnd()) > 0 {
			return rd.r.table.wrongRange(req.Key, req.End)
		}
		if bytes.Compare(rd.start, d.GetStart()) < 0 {
			rd.start = d.GetStart()
		}
		return nil
	}
	if !d.Holds(req.Key) {
		return rd.r.table.wrongRange(req.Key, req.End)
	}
	if bytes.Compare(rd.end, d.GetEnd()) > 0 {
		rd.end = d.GetEnd()
	}
	return nil
}

func (rd *read) answer(resp *kv.Response) {
	if s := rd.r.state.Load(); s.mode != nil || s.spans != nil {
		resp = rd.applySpans(s, rd.applyMode(s, resp))
	}
	if refusal := rd.req.ReserveResponse(resp.DataBytes()); refusal != nil {
		resp = refusal
	}
	resp.ID, resp.MaybeApplied = rd.req.ID, false // a failed read has no effect
	rd.done(resp)
}

// serveReads serves a job's reads from one view, off the Raft worker. After readTurn it returns the
// rest to the queue, so that other jobs get the reader. Gets need that too: one that loads a large
// value takes as long as a scan.
func (r *Replica) serveReads(list []*read) {
	defer r.stopReadTimer(r.startReadTimer(list))
	r.traceServing(list)
	before := r.state.Load()
	d := before.desc
	lower, upper := d.GetStart(), d.GetEnd()
	if canary.On(canary.SkipBoundsRecheck) {
		lower, upper = []byte{kv.SystemPrefix}, []byte{kv.EndPrefix}
	}
	var view readView
	defer r.table.closeView(&view)
	var err error
	var began time.Duration
	if len(list) > 1 {
		began = r.table.cfg.Physical.Monotonic()
	}
	if len(list) > 0 && list[0].long() { // a job has only long reads, or none
		view.all, err = r.openSpan(lower, upper)
	}
	if err == nil {
		err = view.open(r.table.cfg.Store.State(), list, lower, upper)
	}
	if err != nil {
		for _, rd := range list {
			rd.answer(internalError(err))
		}
		return
	}
	now, there := r.afterOpen()
	for i, rd := range list {
		if i > 0 && r.table.cfg.Physical.Monotonic()-began > readTurn {
			r.reads.putBack(list[i:], r)
			return
		}
		resp := rd.checkAgain(now, before)
		switch {
		case !there:
			resp = r.notLeader(false)
		case resp == nil:
			rd.checkClosed(now)
			resp = rd.serve()
			rd.toCache(now, resp)
			if rd.follower && resp.Code == kv.CodeUnavailable {
				// After a disk error, only a redirect makes the client try another replica.
				resp = r.notLeader(false)
			}
		}
		rd.answer(resp)
	}
}

// afterOpen returns the state against which to recheck reads after their iterator is open. The
// second result reports whether the replica's data was intact when the iterator was opened.
//
// The state is at least as recent as the iterator's view, which gives these guarantees:
//
//   - If the replica exists now, it existed when the iterator pinned its view.
//   - If the bounds contain the read now and did at admission, they did throughout: splits only
//     narrow them, and checkAgain detects merges. The right half of a split writes only after the
//     bounds have shrunk.
//   - A range that has since frozen has the same data, and the read was admitted earlier, so its
//     timestamp is below all later writes.
//   - The GC threshold is published before any deletion below it is visible.
//
// The replacing flag must be checked before the state is loaded. In the opposite order, a snapshot
// installed in between would combine its data with the old bounds and threshold.
func (r *Replica) afterOpen() (now *state, there bool) {
	replacing := r.reads.isReplacing()
	now = r.state.Load()
	if e := r.sleeper.mark; e != nil { // a view, whose state is valid only with its mark
		return now, r.table.dormancy.marks.Has(e)
	}
	return now, !now.destroyed && !replacing
}

// checkAgain rechecks the GC threshold and bounds after the iterator is open.
func (rd *read) checkAgain(now, before *state) *kv.Response {
	threshold := now.threshold
	if rd.isExport() { // no other read returns rows of a vacant span
		threshold = now.thresholdBefore(rd.end)
	}
	if rd.ts <= threshold || rd.exportsVersions() && rd.req.ExportAfter() < threshold {
		return belowThreshold()
	}
	if canary.On(canary.SkipBoundsRecheck) {
		return nil
	}
	if now.grown != before.grown {
		// The range may have lost the keys in a split and regained them in a merge.
		return rd.r.notLeader(false)
	}
	end := rd.end
	if len(end) == 0 {
		if !now.desc.Holds(rd.start) || !before.desc.Holds(rd.start) {
			return rd.r.table.wrongRange(rd.start, nil)
		}
		return nil
	}
	if !now.desc.HoldsSpan(rd.start, end) || !before.desc.HoldsSpan(rd.start, end) {
		return rd.r.table.wrongRange(rd.start, rd.end)
	}
	return nil
}

func (rd *read) serve() *kv.Response {
	rd.witness()
	deleted, visited := rd.it.Deleted(), rd.it.Visited()
	resp := rd.verb().read(rd, rd.it)
	rd.req.Trace.AddDeletedKeys(rd.it.Deleted() - deleted)
	rd.req.Trace.AddVisitedKeys(rd.it.Visited() - visited)
	return resp
}

func (rd *read) verb() *verb { return &rd.r.table.verbs[rd.req.Verb] }

// lookUp returns a get's version. A get at a given timestamp may cache its row, or be quiet, only
// if the key has no version above that, so it looks at the newest first.
func (rd *read) lookUp(it *mvcc.Iterator) (v mvcc.Version, found bool, err error) {
	if rd.cached && rd.req.Timestamp != 0 && rd.word != missed || rd.checksQuiet() {
		newest, v, err := it.Newest(rd.req.Key)
		if err != nil || v.Timestamp <= rd.ts {
			return v, newest.Found && v.LiveAt(rd.ts), err
		}
		if rd.newer = v.Timestamp; !canary.On(canary.CachesOldSnapshot) {
			rd.word = missed
		}
	}
	return it.Get(rd.req.Key, rd.ts)
}

func (rd *read) get(it *mvcc.Iterator) *kv.Response {
	v, found, err := rd.lookUp(it)
	rd.r.countRead(rd.req.Key, nil, len(rd.req.Key)+len(v.Value))
	switch {
	case err != nil:
		return internalError(err)
	case !found:
		return &kv.Response{
			Code: kv.CodeNotFound, Timestamp: rd.ts,
			Instant: rd.snapshotTimestamp(), Count: rd.exact(),
			Quiet: rd.isQuiet(v.Timestamp, v.Expiry),
		}
	}
	if refusal := rd.req.ReserveResponse(len(v.Value)); refusal != nil {
		return refusal
	}
	return &kv.Response{
		Found: true, Timestamp: v.Timestamp, Value: bytes.Clone(v.Value), Expiry: v.Expiry,
		Instant: rd.snapshotTimestamp(), Count: rd.exact(),
		Quiet: rd.isQuiet(v.Timestamp, v.Expiry),
	}
}

// snapshotTimestamp returns the read timestamp if the get requested it, and otherwise 0.
func (rd *read) snapshotTimestamp() hlc.Timestamp {
	if rd.req.Flags&kv.FlagInstant == 0 {
		return 0
	}
	return rd.ts
}

// estimatePage returns the memory for a full page whose first rows take size bytes.
func estimatePage(first []kv.KeyValue, size, maxRows, maxBytes int) int {
	data := 0
	for i := range first {
		data += len(first[i].Key) + len(first[i].Value)
	}
	rows := min(len(first)*maxBytes/data+1, maxRows)
	return max(size*rows/len(first), size)
}

// scan reads a page. If the page stops at the range's boundary, the response includes the resume
// key.
func (rd *read) scan(it *mvcc.Iterator) *kv.Response {
	req := rd.req
	limit := int(req.Limit)
	if limit <= 0 || limit > kv.MaxScanLimit {
		limit = kv.MaxScanLimit
	}
	reverse := req.Flags&kv.FlagReverse != 0
	maxBytes := req.PageBytes()
	if req.ResponseLimit != 0 {
		maxBytes = min(maxBytes, kv.SampleBytes(int(req.ResponseLimit)))
	}
	rows, resume, err := it.Scan(mvcc.ScanOptions{
		Start:     rd.start,
		End:       rd.end,
		Timestamp: rd.ts,
		Limit:     limit,
		MaxBytes:  maxBytes,
		Reverse:   reverse,
		KeysOnly:  req.Flags&kv.FlagKeysOnly != 0,
		Delimiter: req.Delimiter,
	})
	if err != nil {
		return internalError(err)
	}
	rd.countScan(rows, resume, reverse)
	start, end := req.HeldSpan()
	rd.r.table.protected.RecordScan(start, end, rd.ts)
	if resume != nil && maxBytes < req.PageBytes() {
		if size := (&kv.Response{Rows: rows}).DataBytes(); size > int(req.ResponseLimit) {
			return req.ReserveResponse(estimatePage(rows, size, limit, req.PageBytes()))
		}
	}
	var descriptors [][]byte
	if resume == nil && !(bytes.Equal(rd.start, req.Key) && bytes.Equal(rd.end, req.End)) {
		// The client has missed a split, and would read the rest of its span range by range.
		if resume, descriptors = rd.end, marshalDescriptors(rd.r.descriptor()); reverse {
			resume = rd.start
		}
	}
	return &kv.Response{
		Timestamp: rd.ts, Rows: rows, More: resume != nil, ResumeKey: bytes.Clone(resume),
		Count: rd.exact(), Descriptors: descriptors,
	}
}
