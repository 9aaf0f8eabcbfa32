package watchservice

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/kvservice"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/server/userlimit"
)

const (
	// maxStreamWatches and maxNodeWatches bound the watches per client and per node. A watch takes
	// a few hundred bytes, and a span needs one per range. Both limits therefore grow in proportion
	// on a node with more than maxStreamWatches replicas.
	maxStreamWatches = 1 << 16
	maxNodeWatches   = 1 << 18
	// pageBytes bounds the changes in one response, unless the changes at a single timestamp exceed
	// it. Responses must be small, because the stream's other watches wait while one is read.
	pageBytes = 1 << 20
	// targetFrame is the size in bytes at which a frame is sent and a new one is started.
	targetFrame = 1 << 20
)

// Limits counts the watches across all sessions of a node.
type Limits struct {
	watches userlimit.Counter
	counts  func() (replicas, leaders int) // may be nil
}

func (l *Limits) get() (perStream, perNode int) {
	if l.counts != nil {
		perStream, _ = l.counts()
	}
	perStream = max(perStream, maxStreamWatches)
	return perStream, perStream * (maxNodeWatches / maxStreamWatches)
}

// Session holds the watches of one client. It starts no goroutines: the owner calls Handle for each
// request, and Fill after each call to wake.
type Session struct {
	table  *ranges.Table
	limits *Limits
	wake   func()
	caller *access.Caller   // nil means unrestricted
	client *activity.Client // may be nil
	node   bool             // the client is a node, which watches on behalf of its callers
	count  userlimit.Counter
	denied func(why string) // called when a watch is denied

	claim    *membudget.Claim // for the result of Fill; nil means unlimited
	reserved bool             // claim is not empty
	idle     *membudget.Watch // for the stream; nil before its first watch

	// Set by Fill; see Interval.
	backup, urgent bool
	// reading is the watch that the running Fill read last, or nil.
	reading atomic.Pointer[ranges.Watch]

	mu                sync.Mutex
	watches           map[uint64]*watch
	order             []*watch // sorted by ID; may include ended watches
	ready             []*watch // watches with credit that may have changes
	unconfirmed       []*watch // see repeatsProgress
	refused           []kv.Response
	highest           uint64 // highest watch ID received
	progressRequested bool
	pinged            bool
	changed           bool // the caller's permissions may have changed
	closed            bool
}

// watch is one of the client's watches.
type watch struct {
	session *Session
	id      uint64
	user    string
	idle    *membudget.Watch

	start, end []byte
	backup     bool // see kv.FlagBackup

	// Guarded by session.mu.
	source *ranges.Watch // nil until the table has returned it
	credit int           // bytes that the client will still accept
	woken  bool          // it may have changes
	queued bool          // it is in session.ready
	ended  bool
	// confirmed is set once Fill has returned a response for it.
	confirmed bool
}

// NewSession returns a session without watches. wake must not block.
func NewSession(t *ranges.Table, l *Limits, wake func()) *Session {
	return &Session{
		table: t, limits: l, wake: wake, watches: make(map[uint64]*watch), denied: func(string) {},
	}
}

// Handle processes a client request.
func (s *Session) Handle(r *kv.Request) {
	switch r.Verb {
	case kv.VerbWatch:
		s.begin(r)
	case kv.VerbWatchMore:
		s.mu.Lock()
		if x := s.watches[r.ID]; x != nil {
			x.credit += r.Credit()
			x.queue()
		}
		s.mu.Unlock()
	case kv.VerbWatchEnd:
		s.end(r.ID)
	case kv.VerbWatchAsk:
		s.mu.Lock()
		if r.Flags&kv.FlagPing != 0 {
			s.pinged = true
		} else {
			s.progressRequested = true
		}
		s.mu.Unlock()
	default:
		s.refuse(r.ID, kv.CodeUnknownVerb, "unknown verb on the watch stream")
	}
	s.wake()
}

func (s *Session) refuse(id uint64, code kv.Code, message string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refuseLocked(id, code, message)
}

func (s *Session) refuseLocked(id uint64, code kv.Code, message string) {
	s.refused = append(s.refused, kv.Response{ID: id, Code: code, Message: message})
}

func (s *Session) begin(r *kv.Request) {
	x := s.enter(r)
	if x == nil {
		return
	}
	source := s.table.Watch(r, x.wake)
	s.mu.Lock()
	defer s.mu.Unlock()
	x.source = source
	x.queue()
}

// enter adds or rejects a watch. It updates the highest ID under the same lock, because a progress
// response covers all watches up to that ID.
func (s *Session) enter(r *kv.Request) *watch {
	s.mu.Lock()
	defer s.mu.Unlock()
	repeated := r.ID <= s.highest
	s.highest = max(s.highest, r.ID)
	x := &watch{
		session: s, id: r.ID, user: s.userOf(r), start: r.Key, end: r.End, credit: r.Credit(),
		backup: r.Flags&kv.FlagBackup != 0,
	}
	perStream, perNode := s.limits.get()
	bad := x.authorize()
	switch {
	case bad != nil:
		s.refuseWatch(bad)
		return nil
	case r.Flags&kv.WatchFlags != kv.WatchFlags:
		s.refuseLocked(r.ID, kv.CodeInvalid, "this client is too old to watch keys: upgrade it to release 0.7.0 or later")
		return nil
	case repeated:
		s.refuseLocked(r.ID, kv.CodeInvalid, "watch IDs must increase")
		return nil
	case !s.count.Acquire(x.user, perStream):
		s.refuseLocked(r.ID, kv.CodeTooLarge, fmt.Sprintf(
			"this client has reached the limit of %d watches per node", perStream))
		return nil
	case !s.limits.watches.Acquire(x.user, perNode):
		s.count.Add(x.user, -1)
		s.refuseForRoom(r, fmt.Sprintf("the node has reached its limit of %d watches", perNode))
		return nil
	}
	var err error
	if x.idle, err = s.admit(r, x.user); err != nil {
		x.uncount()
		s.refuseForRoom(r, err.Error())
		return nil
	}
	s.client.AddWatches(1)
	s.watches[x.id] = x
	s.order = append(s.order, x)
	return x
}

// ownWatches is the user of the watches that nodes hold for keyspaces and for themselves. It is no
// valid name.
const ownWatches = "(nodes)"

// userOf returns whom a watch counts for.
func (s *Session) userOf(r *kv.Request) string {
	switch {
	case !s.node:
		return s.caller.Name()
	case r.User() != nil:
		return string(r.User())
	case len(r.Key) > 0 && r.Key[0] == kv.UserPrefix: // an anonymous caller of the public API
		return ""
	}
	return ownWatches
}

func (x *watch) uncount() {
	x.session.count.Add(x.user, -1)
	x.session.limits.watches.Add(x.user, -1)
}

// refuseForRoom refuses a watch because the node is full. Only a new watch fails: an open one tries
// again, and must learn if the leader has moved to another node. The caller holds s.mu.
func (s *Session) refuseForRoom(r *kv.Request, message string) {
	const retryMillis = 250
	resp := kv.Response{ID: r.ID, Message: message}
	if r.Flags&kv.FlagNewWatch != 0 {
		resp.Code = kv.CodeTooLarge
	} else if d, leader, ok := s.table.Route(r.Key); ok &&
		s.table.Leads(ids.RangeID(d.GetRangeId())) {
		resp.Code, resp.RetryAfterMillis = kv.CodeOverloaded, retryMillis
	} else {
		resp.Code, resp.Leader = kv.CodeNotLeader, leader
	}
	s.refused = append(s.refused, resp)
}

// authorize returns an error response unless the caller may have the watch.
func (x *watch) authorize() *kv.Response {
	perms := x.session.caller.Permissions()
	if x.backup {
		return kvservice.AuthorizeBackupWatch(x.id, x.start, perms)
	}
	return kvservice.AuthorizeWatch(x.id, x.start, x.end, perms)
}

// refuseWatch queues an error response. The caller holds s.mu.
func (s *Session) refuseWatch(bad *kv.Response) {
	if bad.Code == kv.CodeDenied {
		s.denied(bad.Message)
	}
	s.refused = append(s.refused, *bad)
}

// recheck schedules a new check of the caller's permissions.
func (s *Session) recheck() {
	s.mu.Lock()
	s.changed = true
	s.mu.Unlock()
	s.wake()
}

// endForbidden ends the watches that the caller has lost permission for.
func (s *Session) endForbidden() {
	s.mu.Lock()
	changed := s.changed || !s.caller.Valid()
	s.changed = false
	var over []uint64
	for _, x := range s.order {
		if !changed {
			break
		}
		if x.ended {
			continue
		}
		if x.source == nil {
			s.changed = true // check again once the watch has started
			continue
		}
		if bad := x.authorize(); bad != nil {
			s.refuseWatch(bad)
			over = append(over, x.id)
		}
	}
	s.mu.Unlock()
	for _, id := range over {
		s.end(id)
	}
}

// wake is called when the watch may have changes.
func (x *watch) wake() {
	s := x.session
	s.mu.Lock()
	x.woken = true
	x.queue()
	s.mu.Unlock()
	s.wake()
}

// queue adds the watch to the ready list if it is ready. The caller holds session.mu.
func (x *watch) queue() {
	if x.woken && !x.queued && !x.ended && x.source != nil && x.credit > 0 {
		x.woken, x.queued = false, true
		x.session.ready = append(x.session.ready, x)
	}
}

// end cancels a watch. It is idempotent.
func (s *Session) end(id uint64) {
	s.mu.Lock()
	x := s.watches[id]
	delete(s.watches, id)
	if x != nil {
		x.ended = true
		if len(s.order) > 2*len(s.watches)+16 {
			s.compact()
		}
	}
	s.mu.Unlock()
	if x != nil {
		x.source.Stop()
		x.idle.Release()
		x.uncount()
		s.client.AddWatches(-1)
	}
}

func (s *Session) compact() {
	kept := s.order[:0]
	for _, x := range s.order {
		if !x.ended {
			kept = append(kept, x)
		}
	}
	clear(s.order[len(kept):])
	s.order = kept
}

// Close ends all watches. Handle must not be called afterwards.
func (s *Session) Close() {
	s.mu.Lock()
	s.closed = true
	s.idle.Release()
	s.idle = nil
	all := slices.Clone(s.order)
	s.mu.Unlock()
	for _, x := range all {
		s.end(x.id)
	}
}

// Fill returns the next responses to send, if any. It may read from the store. Fill produces both
// changes and progress responses, so a progress response is never sent before the changes that it
// covers.
func (s *Session) Fill() (list []kv.Response) {
	defer s.reading.Store(nil)
	s.endForbidden()
	s.backup, s.urgent = false, false
	s.mu.Lock()
	list, s.refused = s.refused, nil
	asked := s.progressRequested
	if s.pinged {
		list = append(list, kv.Response{Found: true})
	}
	s.progressRequested, s.pinged = false, false
	s.mu.Unlock()
	for size := 0; size < targetFrame; {
		x, room := s.next()
		if x == nil {
			break
		}
		s.reading.Store(x.source)
		resp := s.read(x, min(room, pageBytes))
		if resp == nil {
			continue
		}
		// Copy the response before setting its ID, because error responses may be shared.
		out := *kvservice.RedactRanges(resp, s.caller.Permissions())
		out.ID = x.id
		n := out.Size()
		size += n
		if n > targetFrame && len(out.Rows) > 0 {
			list = appendParts(list, &out)
		} else {
			list = append(list, out)
		}
		if out.Code != kv.CodeOK {
			s.end(x.id)
			continue
		}
		s.mu.Lock()
		x.credit -= out.ChangesBytes()
		s.backup, s.urgent = s.backup || x.backup, s.urgent || !x.backup || x.credit <= 0
		x.woken, x.confirmed = true, true
		x.queue()
		s.mu.Unlock()
	}
	if asked || s.repeatsProgress() {
		list = s.progress(list, asked)
	}
	return list
}

// repeatsProgress reports whether the watches that were too new for the last poll have all been
// confirmed. A node's public API opens a watch only to poll it at once, and that poll overtakes the
// Raft worker that attaches the watch. Answering it again saves a round trip. A progress response
// is true whenever it is sent, and each poll causes at most one more.
func (s *Session) repeatsProgress() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	had := len(s.unconfirmed) > 0
	for len(s.unconfirmed) > 0 && (s.unconfirmed[0].confirmed || s.unconfirmed[0].ended) {
		s.unconfirmed[0], s.unconfirmed = nil, s.unconfirmed[1:]
	}
	return had && len(s.unconfirmed) == 0
}

// readsAsLeader reports whether Fill is reading a range that this node still leads.
func (s *Session) readsAsLeader() bool {
	w := s.reading.Load()
	return w != nil && w.Led()
}

// Interval returns how long to wait after sending the result of Fill. If that held only changes for
// a backup, the wait is longer, unless a watch ran out of credit: the wait would then limit its
// throughput.
func (s *Session) Interval() time.Duration {
	if s.backup && !s.urgent {
		return backupFrameInterval
	}
	return minFrameInterval
}

// next pops the next ready watch.
func (s *Session) next() (x *watch, room int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.ready) > 0 {
		x, s.ready[0], s.ready = s.ready[0], nil, s.ready[1:]
		x.queued = false
		if !x.ended {
			return x, x.credit
		}
	}
	s.ready = nil
	return nil, 0
}

// More reports whether Fill has more to return right away.
func (s *Session) More() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.closed && (len(s.ready) > 0 || len(s.refused) > 0 || s.progressRequested)
}

// progress appends a progress response for all watches (see package kv), preceded by the pending
// errors for the watches that it covers.
func (s *Session) progress(list []kv.Response, asked bool) []kv.Response {
	s.mu.Lock()
	list, s.refused = append(list, s.refused...), nil
	resp := kv.Response{ID: s.highest, Found: true}
	sources, ids := make([]*ranges.Watch, 0, len(s.watches)), make([]uint64, 0, len(s.watches))
	s.unconfirmed = nil
	for _, x := range s.order {
		if asked && s.node && !x.confirmed && !x.ended {
			s.unconfirmed = append(s.unconfirmed, x)
		}
		switch {
		case x.ended:
		case x.source == nil:
			resp.ResumeKey = kv.AppendProgress(resp.ResumeKey, x.id, 0)
		default:
			sources, ids = append(sources, x.source), append(ids, x.id)
		}
	}
	s.mu.Unlock()
	at, now, err := s.table.Positions(sources)
	if err != nil {
		now, at = 0, make([]hlc.Timestamp, len(ids))
	}
	resp.Timestamp = now
	for i, id := range ids {
		if at[i] != now {
			resp.ResumeKey = kv.AppendProgress(resp.ResumeKey, id, at[i])
		}
	}
	return append(list, resp)
}
