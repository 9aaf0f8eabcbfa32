package ranges

import (
	"container/heap"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Sessions end when nobody keeps them alive. A session and what is attached to it are ordinary
// rows (proto/kv/session.go), which clients write with transactions. Here is the part that only a
// leader can do: to know how long ago it was that somebody has asked for more time.
//
// Keep-alives are not logged. The leader notes a deadline for each session, and a new leader gives
// all of them their full time. When a deadline has passed, the leader deletes the session's row.
// That is the moment at which the session ends: from then on nothing can be attached to it, since
// that takes a transaction which reads the row. Config.EndSession then deletes the keys that are
// attached, all at one moment.
//
// # Why no session ends before its time after a keep-alive that was acknowledged
//
// The shard notes the deadline first. Then the session's row is read, which takes a lease or a
// quorum: at that moment the session is there, and this node leads. If it still leads when the time
// has passed, it knows the deadline, and looks at it before it deletes the row. While a deletion is
// under way, keep-alives are sent away. In the other order a keep-alive could have read the row
// before the deletion, and note a deadline after it, for a session that is gone. If another node
// leads by then, its leadership began after the moment of the read, and with the full time. If this
// node has led twice, it has forgotten everything in between, and the deletion is refused in
// another term than that in which the deadline passed.
//
// # What may take longer
//
// A deadline that passes while the node stands still is not one that a client has missed, so time
// counts only as far as the range is visited (sessions.now).

const (
	// lookEvery is how often a leader looks for sessions that it does not know: of clients that
	// have died between writing the row and the first keep-alive, or that came with a merge.
	lookEvery = time.Minute
	// maxStill is how much time may pass between two visits and still count.
	maxStill = time.Second
	// expireAgain is the pause after which a deletion that was refused is tried again.
	expireAgain = time.Second
	// maxExpired bounds the sessions that end in one visit.
	maxExpired = 1024
	// maxEndingLeases bounds the leases of a keyspace that are being ended. Each takes an entry of
	// its own, and a write waits for all that came before it.
	maxEndingLeases = 16
)

// sessions is what a leader knows of the sessions in its range. Followers have none.
type sessions struct {
	told  *tallies
	term  ids.Term // of the leadership in which all of this is true
	known map[uint64]*session
	due   dueSessions

	passed time.Duration // time that has counted until the last visit
	seen   time.Duration // when that was

	looking    bool
	looked     time.Duration // when rows were last looked for
	generation ids.Generation
	// unsure: the range has changed since. A session may have been in another range meanwhile, and
	// kept alive there: none ends before its row was seen and it got its full time.
	unsure bool
}

type session struct {
	id     uint64
	due    time.Duration // in the time of sessions.now
	index  int           // in the heap; -1: it is being ended
	ending bool
	ttl    time.Duration // of a lease
}

// now is the time by which deadlines are measured. It never runs faster than the clock.
func (s *sessions) now(clock time.Duration) time.Duration {
	return s.passed + min(clock-s.seen, maxStill)
}

// extend lets a session last until a time, unless it lasts longer already.
func (s *sessions) extend(id uint64, due time.Duration) {
	at := s.known[id]
	switch {
	case at == nil:
		at = &session{id: id, due: due}
		s.known[id] = at
		s.told.sessions.Add(1)
		heap.Push(&s.due, at)
	case due > at.due:
		at.due = due
		heap.Fix(&s.due, at.index)
	}
}

// drop forgets a session, whether it is being ended or not.
func (s *sessions) drop(at *session) {
	if !at.ending {
		heap.Remove(&s.due, at.index)
	}
	s.forget(at)
}

// forget does nothing if another one has taken its number.
func (s *sessions) forget(at *session) {
	if s.known[at.id] != at {
		return
	}
	delete(s.known, at.id)
	s.told.sessions.Add(-1)
}

// dueSessions is a heap of the sessions that are not being ended.
type dueSessions []*session

func (h dueSessions) Len() int           { return len(h) }
func (h dueSessions) Less(i, j int) bool { return h[i].due < h[j].due }
func (h dueSessions) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = i, j
}
func (h *dueSessions) Push(x any) {
	at := x.(*session)
	at.index = len(*h)
	*h = append(*h, at)
}
func (h *dueSessions) Pop() any {
	last := len(*h) - 1
	at := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	return at
}

func checkKeepAlive(t *Table, req *kv.Request) *kv.Response {
	if _, _, ok := kv.CutKeyspaceKey(req.Key); ok {
		return checkLease(t, req)
	}
	if id, attached, ok := kv.CutSessionKey(req.Key); !ok || id == 0 || len(attached) > 0 {
		return invalid("the key is not that of a session")
	}
	ttl := time.Duration(req.Limit) * time.Millisecond
	if ttl < kv.MinSessionTTL || ttl > kv.MaxSessionTTL {
		return invalid("the time to live must be between " + kv.MinSessionTTL.String() + " and " +
			kv.MaxSessionTTL.String())
	}
	return t.refuseBefore(version.Sessions, "sessions begin when every node has a release that "+
		"knows them: upgrade the others, or decommission them")
}

// submitKeepAlive has the shard note the deadline, and then reads the session's row.
func (r *Replica) submitKeepAlive(req *kv.Request, done func(*kv.Response)) {
	answer := func(resp *kv.Response) {
		resp.ID = req.ID
		done(resp)
	}
	if canary.On(canary.SessionReadEarly) {
		r.readThenNote(req, answer)
		return
	}
	left := uint32(0)
	look := func() {
		r.submitRead(&kv.Request{Verb: kv.VerbGet, Key: req.Key}, func(resp *kv.Response) {
			if resp.Code == kv.CodeNotFound {
				r.onShard(func() { r.neverMind(req.Key) })
			}
			resp.Count = left
			if !r.isKeyspace() {
				resp.Value = nil
			}
			answer(resp)
		})
	}
	note := func() {
		resp, lives := r.keepAlive(req)
		left = lives
		if resp != nil {
			answer(resp)
			return
		}
		r.table.cfg.Execute(look)
	}
	if err := r.enqueue(multiraft.TaskFunc(note), 64); err != nil {
		answer(r.enqueueError(err))
	}
}

// readThenNote is a planted bug.
func (r *Replica) readThenNote(req *kv.Request, answer func(*kv.Response)) {
	r.submitRead(&kv.Request{Verb: kv.VerbGet, Key: req.Key}, func(resp *kv.Response) {
		r.onShard(func() {
			if resp.Code == kv.CodeOK {
				if refusal, _ := r.keepAlive(req); refusal != nil {
					resp = refusal
				}
			}
			answer(resp)
		})
	})
}

// keepAlive notes a deadline, or refuses to. left is for how many seconds the session lives.
func (r *Replica) keepAlive(req *kv.Request) (refusal *kv.Response, left uint32) {
	s := r.state.Load()
	if !s.leads() || s.frozen() {
		return r.notLeader(false), 0
	}
	if !s.desc.Holds(req.Key) {
		return r.table.wrongRange(req.Key, nil), 0
	}
	all := r.leadSessions(s.lead.term)
	r.tend()
	id := r.sessionAt(req.Key)
	at := all.known[id]
	if at != nil && at.ending {
		return &kv.Response{
			Code: kv.CodeUnavailable, RetryAfterMillis: retrySoonMillis,
			Message: "the session is about to end",
		}, 0
	}
	now := all.now(r.table.cfg.Physical.Monotonic())
	switch ttl := time.Duration(req.Limit) * time.Millisecond; {
	case ttl == 0: // somebody only asks
	case !r.isKeyspace():
		all.extend(id, now+ttl)
		at = all.known[id]
	case at != nil: // else all leases will get their full time, see lookForSessions
		all.extend(id, now+at.ttl)
	}
	if at != nil {
		left = uint32(max(at.due-now, 0) / time.Second)
	}
	return nil, left
}

// neverMind forgets a session that is not there. If it begins a moment later, the next keep-alive
// notes it. Not so with a lease: its grant has noted it, and may still be in flight.
func (r *Replica) neverMind(key []byte) {
	id := r.sessionAt(key)
	if s := r.sessions; s != nil && !r.isKeyspace() {
		if at := s.known[id]; at != nil && !at.ending {
			s.drop(at)
		}
	}
}

// leadSessions returns what is known of the sessions in this leadership. It forgets what was known
// in another one.
func (r *Replica) leadSessions(term ids.Term) *sessions {
	if r.sessions != nil && canary.On(canary.SessionNotesKept) {
		r.sessions.term = term
	}
	if r.sessions == nil || r.sessions.term != term {
		r.forgetSessions()
		r.sessions = &sessions{
			told: &r.table.tallies, term: term, known: make(map[uint64]*session),
			seen: r.table.cfg.Physical.Monotonic(), unsure: true,
		}
	}
	return r.sessions
}

// forgetSessions is called when a leadership has ended.
func (r *Replica) forgetSessions() {
	if r.sessions != nil && !canary.On(canary.SessionNotesKept) {
		r.table.tallies.sessions.Add(-int64(len(r.sessions.known)))
		r.sessions = nil
	}
}

// hasSessions says whether there may be sessions in the range.
func (r *Replica) hasSessions() bool {
	s := r.state.Load()
	if r.isKeyspace() {
		return s.leads() && r.hasLeases()
	}
	return s.leads() && overlaps(s.desc.GetStart(), s.desc.GetEnd(),
		[]byte{kv.SessionPrefix}, []byte{kv.SessionPrefix + 1}) &&
		r.table.cfg.Store.Identity().Allows(version.Sessions)
}

// tendSessions ends the sessions whose time has passed. REQUIRES: the replica leads.
func (r *Replica) tendSessions(clock time.Duration) {
	if !r.hasSessions() {
		return
	}
	st := r.state.Load()
	s := r.leadSessions(st.lead.term)
	s.passed, s.seen = s.now(clock), clock
	generation := ids.Generation(st.desc.GetGeneration())
	if s.generation != generation {
		s.generation, s.unsure = generation, true
	}
	if !s.looking && (s.unsure || clock-s.looked > lookEvery) {
		s.looking, s.looked = true, clock
		r.lookForSessions(s)
	}
	r.expireDue(s)
}

// expireDue begins to end sessions whose time had passed at the last visit.
func (r *Replica) expireDue(s *sessions) {
	for n := 0; n < maxExpired && !s.unsure && len(s.due) > 0 && s.due[0].due <= s.passed; n++ {
		if r.isKeyspace() && len(s.known)-len(s.due) >= maxEndingLeases {
			return
		}
		r.expire(s, heap.Pop(&s.due).(*session))
	}
}

// expire deletes the row of a session.
func (r *Replica) expire(s *sessions, at *session) {
	at.ending = true
	w := r.newExpiry(at.id, func(resp *kv.Response) {
		r.onShard(func() {
			if r.sessions != s {
				return // the next leader sees to it
			}
			switch {
			case s.known[at.id] != at: // a new lease has taken its number
			case resp.Code == kv.CodeOK && resp.Count > 0: // there is more to delete
				r.expire(s, at)
				return
			case resp.Code == kv.CodeOK:
				s.told.expired.Add(1)
				if !r.isKeyspace() {
					r.table.cfg.EndSession(at.id)
				}
			case resp.Code == kv.CodeConflict || resp.Code == kv.CodeWrongRange:
			default: // refused for the moment
				at.ending = false
				at.due = s.passed + expireAgain
				heap.Push(&s.due, at)
				return
			}
			s.forget(at)
			if r.isKeyspace() && r.leadsIn(s.term) {
				r.expireDue(s)
				r.advance()
			}
		})
	})
	w.term = s.term
	w.Run()
}

// lookForSessions gives all sessions that are not known their full time, and has those ended that
// have lost their row, but not yet their keys.
func (r *Replica) lookForSessions(s *sessions) {
	generation, read := s.generation, r.sessionReader()
	r.offShard(func() func() {
		found, err := read(r.table.cfg.Store.State().DB())
		return func() {
			if r.sessions != s {
				return
			}
			s.looking = false
			if err != nil {
				r.table.cfg.Logger.Error("read the sessions of a range", "range", r.id, "error", err)
				return
			}
			unsure := s.unsure
			s.unsure = unsure && s.generation != generation
			now := s.now(r.table.cfg.Physical.Monotonic())
			for _, f := range found {
				switch at := s.known[f.id]; {
				case f.ended:
					r.table.cfg.EndSession(f.id)
				case at == nil || unsure && !at.ending:
					s.extend(f.id, now+f.ttl)
					s.known[f.id].ttl = f.ttl
				}
			}
		}
	})
}

// sessionReader returns what reads the sessions of the range.
func (r *Replica) sessionReader() func(mvcc.Reader) ([]foundSession, error) {
	if r.isKeyspace() {
		return r.readLeases
	}
	d := r.descriptor()
	start, end := d.GetStart(), d.GetEnd()
	if first := []byte{kv.SessionPrefix}; string(start) < string(first) {
		start = first
	}
	if last := []byte{kv.SessionPrefix + 1}; string(end) > string(last) {
		end = last
	}
	return func(db mvcc.Reader) ([]foundSession, error) { return readSessions(db, start, end) }
}

type foundSession struct {
	id    uint64
	ttl   time.Duration
	ended bool // only attached keys are left
}

func readSessions(db mvcc.Reader, start, end []byte) (found []foundSession, err error) {
	it, err := mvcc.NewIterator(db, start, end)
	if err != nil {
		return nil, err
	}
	for len(start) > 0 && string(start) < string(end) {
		var rows []kv.KeyValue
		rows, start, err = it.Scan(mvcc.ScanOptions{
			Start: start, End: end, Timestamp: hlc.MaxTimestamp, Limit: 1,
		})
		if err != nil {
			break
		}
		if len(rows) == 0 {
			continue
		}
		id, attached, _ := kv.CutSessionKey(rows[0].Key)
		f := foundSession{id: id, ended: len(attached) > 0}
		if !f.ended {
			f.ttl = timeToLive(rows[0].Value)
		}
		found, start = append(found, f), kv.SessionEnd(id)
	}
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	return found, err
}

// timeToLive reads it from a session's row. What cannot be read lasts as long as any may.
func timeToLive(value []byte) time.Duration {
	var s metapb.Session
	ttl := time.Duration(0)
	if proto.Unmarshal(value, &s) == nil {
		ttl = time.Duration(min(s.GetTtlMillis(), 1<<40)) * time.Millisecond
	}
	if ttl < kv.MinSessionTTL || ttl > kv.MaxSessionTTL {
		return kv.MaxSessionTTL
	}
	return ttl
}
