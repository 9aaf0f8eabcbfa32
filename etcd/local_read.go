package etcd

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Local reads. What an etcd member serves from its own state, a node serves from its own replica,
// as a follower read at the replica's closed timestamp. That is a committed state, but may be old.
//
// An etcd member applies a write before it responds, so its clients never see it go backward. Here
// a response or a watch event comes from the leader, and can overtake the replica. The node
// therefore keeps a floor for each keyspace, and raises it before it passes anything to a client:
//
//   - to the revision in each response, local or not, and in each watch event;
//   - to the timestamp of each write, since grants, compactions and changes to users have no
//     revision of their own.
//
// A local read takes the floor when it begins, and runs only at a timestamp that has reached both.
// It thus includes every revision and write that the node had returned before. Otherwise the leader
// serves it, whose state is current. It also confirms each error, which may be due to the lag.
//
// The floor is in memory, and misses what the node returned before it restarted or had a replica.
// So it is used only once a request that was sent after its creation has brought the leader's
// latest revision, and one the timestamp of its latest write. The revision is required again in
// each Raft term, so that local reads report the current term (term.go). Any floor may therefore
// be evicted.

// localRead says when the node's own replica may serve the queries of a context.
type localRead uint8

const (
	localFirst localRead = 1 << iota // while there is a leader, if it has reached the floor
	localStale                       // while there is no leader, in any state

	// memberRead is for what an etcd member serves from its own state. Clients choose such reads to
	// survive a partition, so a node that is cut off serves them even if that takes it backward.
	memberRead = localFirst | localStale
)

type localReadKey struct{}

func withLocalRead(ctx context.Context, when localRead) context.Context {
	return context.WithValue(ctx, localReadKey{}, when)
}

func localReadOf(ctx context.Context) localRead {
	when, _ := ctx.Value(localReadKey{}).(localRead)
	return when
}

// replicaFirst and leaderFirst keep what the context allows while there is no leader.
func replicaFirst(ctx context.Context) context.Context {
	return withLocalRead(ctx, localReadOf(ctx)|localFirst)
}

func leaderFirst(ctx context.Context) context.Context {
	return withLocalRead(ctx, localReadOf(ctx)&^localFirst)
}

// Replica describes the node's own replica of a keyspace. It is zero without a replica.
type Replica struct {
	Closed hlc.Timestamp // the newest timestamp at which Config.ReadLocal can read
	Term   uint64        // the Raft term, or 0 if the replica knows no leader
	Leased bool          // it leads, and serves current reads without a round trip
}

const (
	// A replica may lag for up to busyLag behind writes that follow each other closely (see
	// ranges/keyspace_prompt.go). That happens if the leader is within nearLeader, which then
	// serves the reads too: it costs little, and clients that use several nodes see no such lag.
	nearLeader = 2 * time.Millisecond
	busyLag    = time.Second
	// maxCatchUp bounds the wait for a replica that is below the floor. It is usually about to
	// apply the missing entry, whose commit the leader announced together with the response.
	maxCatchUp = 100 * time.Millisecond
	// floorRefresh is how often local reads cause a probe. Its response raises the floor, so a
	// replica that has fallen behind stops serving, and its absence reveals a lost leader.
	floorRefresh = quietTicks * defaultTick
	// maxFloors bounds the floors, which outlive their keyspaces and replicas.
	maxFloors = 1 << 16
)

// Floors holds the floor of each keyspace. All ports of a node share it. The zero value is ready.
type Floors struct {
	mu     sync.RWMutex
	byHead map[string]*floor
}

type floor struct {
	mu sync.Mutex
	floorState
}

type floorState struct {
	revision  int64
	timestamp hlc.Timestamp
	covered   int64 // the keyspace had reached this revision at timestamp
	complete  bool  // timestamp includes the writes from before the floor's creation
	loading   bool  // loadLastWrite is in progress

	term      uint64        // Replica.Term before the last request that confirmed the floor
	elected   hlc.Timestamp // from the leader's responses; see terms.observe
	heard     time.Time     // when the floor was last confirmed
	roundTrip time.Duration // to the leader: falls to each sample at once, and rises slowly
}

func (f *Floors) find(head []byte) *floor {
	f.mu.RLock()
	defer f.mu.RUnlock()
	return f.byHead[string(head)]
}

func (f *Floors) findOrAdd(head []byte) *floor {
	if found := f.find(head); found != nil {
		return found
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.byHead == nil {
		f.byHead = map[string]*floor{}
	}
	if f.byHead[string(head)] == nil {
		evictIfFull(f.byHead, maxFloors)
		f.byHead[string(head)] = &floor{}
	}
	return f.byHead[string(head)]
}

// replace discards the floor of a keyspace that is now at a lower revision. Only a migration causes
// that: it continues with the revisions of its source. Once the new floor is complete, its
// timestamp excludes a replica that still has the old contents.
func (f *Floors) replace(head []byte, old *floor) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.byHead[string(head)] == old {
		f.byHead[string(head)] = &floor{}
	}
}

// update changes the state. Like the other methods, it accepts a nil floor.
func (f *floor) update(change func(*floorState)) {
	if f != nil {
		f.mu.Lock()
		defer f.mu.Unlock()
		change(&f.floorState)
	}
}

func (f *floor) load() (now floorState) {
	f.update(func(state *floorState) { now = *state })
	return now
}

func (f *floor) raise(revision int64) {
	f.update(func(state *floorState) { state.revision = max(state.revision, revision) })
}

// cover records that the keyspace had reached a revision at a timestamp.
func (state *floorState) cover(revision int64, at hlc.Timestamp) {
	state.revision, state.timestamp = max(state.revision, revision), max(state.timestamp, at)
	state.covered = max(state.covered, revision)
}

func (s *Server) replicaOf(head []byte) Replica {
	if s.cfg.Replica == nil {
		return Replica{}
	}
	return s.cfg.Replica(head)
}

// doAtLeader sends a request to the leader, and raises the floor to its response.
func (s *Server) doAtLeader(ctx context.Context, head []byte, r *kv.Request) (*kv.Response, error) {
	var f *floor
	replica, began := s.replicaOf(head), time.Now()
	if replica.Closed != 0 {
		f = s.cfg.Floors.findOrAdd(head)
	}
	before := f.load().revision
	var loaded <-chan struct{}
	if r.Verb == kv.VerbAsk {
		loaded = s.loadLastWrite(head, f)
	}
	resp, err := s.cfg.Backend.Do(ctx, r)
	if err != nil || resp.Code != kv.CodeOK || r.Verb == kv.VerbKeepAlive {
		return resp, err
	}
	revision, latest := keyspace.ReportedRevision(r.Value, resp.Value)
	confirms := f != nil && replica.Term != 0 && latest && r.Timestamp == 0
	took := time.Since(began)
	if loaded != nil { // so that the caller's next read can be local
		select {
		case <-loaded:
		case <-time.After(maxCatchUp):
		}
	}
	if confirms && revision < before {
		s.cfg.Floors.replace(head, f)
	}
	if current := s.cfg.Floors.find(head); current != f { // added or replaced meanwhile
		f, confirms = current, false
	}
	f.update(func(state *floorState) {
		state.revision = max(state.revision, revision)
		state.elected = max(state.elected, resp.Instant)
		if r.Verb == kv.VerbRun && resp.Timestamp != 0 {
			state.cover(revision, resp.Timestamp)
			state.complete = state.complete || confirms
		}
		if !confirms {
			return
		}
		if state.term != replica.Term || took < state.roundTrip {
			state.roundTrip = took
		} else if !r.IsLongQuery() {
			state.roundTrip += (took - state.roundTrip) / 8
		}
		state.term, state.heard = replica.Term, began.Add(took)
	})
	return resp, nil
}

// loadLastWrite completes a floor in the background, and returns a channel that is closed when the
// attempt has ended. It returns nil if there is nothing to begin.
//
// The read timestamp of any other query would not do, because an idle replica never reaches it.
func (s *Server) loadLastWrite(head []byte, f *floor) <-chan struct{} {
	var done chan struct{}
	f.update(func(state *floorState) {
		if !state.complete && !state.loading {
			state.loading, done = true, make(chan struct{})
		}
	})
	if done == nil {
		return nil
	}
	s.running.Go(func() {
		defer close(done)
		ctx, cancel := context.WithTimeout(s.ctx, requestTimeout)
		defer cancel()
		resp, err := s.cfg.Backend.Do(ctx, &kv.Request{
			Verb: kv.VerbAsk, Key: head, Value: keyspace.LastWriteQuery(), Limit: kv.ShortQuery,
		})
		at := &wrapperspb.UInt64Value{}
		ok := err == nil && resp.Code == kv.CodeOK && keyspace.DecodeResponse(resp.Value, at) == nil
		f.update(func(state *floorState) {
			state.timestamp = max(state.timestamp, hlc.Timestamp(at.Value))
			state.loading, state.complete = false, state.complete || ok
		})
	})
	return done
}

// readBeforeLeader serves a query from the local replica while the keyspace has a leader. It
// returns nil if the leader must serve it.
func (s *Server) readBeforeLeader(
	ctx context.Context, k *leaderState, r *kv.Request,
) *kv.Response {
	if r.Verb != kv.VerbAsk || localReadOf(ctx)&localFirst == 0 {
		return nil
	}
	replica, f := s.replicaOf(r.Key), s.cfg.Floors.find(r.Key)
	need := f.load()
	near := need.roundTrip < nearLeader
	if replica.Leased || replica.Term == 0 || replica.Term != need.term || !need.complete ||
		near && s.cfg.Age(replica.Closed) < busyLag {
		return nil
	}
	if time.Since(need.heard) > floorRefresh {
		s.leaders.probe(k)
	}
	left := min(need.roundTrip/2, maxCatchUp)
	for pause := time.Millisecond; !s.reached(ctx, f, &need, r, replica.Closed); pause *= 2 {
		if near || left <= 0 {
			return nil
		}
		select {
		case <-time.After(min(pause, left)):
		case <-ctx.Done():
			return nil
		}
		left, replica = left-pause, s.replicaOf(r.Key)
	}
	resp := s.readReplica(ctx, f, r, replica.Closed)
	if resp == nil || resp.Code == kv.CodeOK && !keyspace.Succeeded(resp.Value) {
		return nil
	}
	resp.Instant = need.elected
	s.terms.observe(r.Key, resp)
	return resp
}

// readWithoutLeader is like readBeforeLeader, for a keyspace that has no leader. It serves what
// the replica has, even below the floor.
func (s *Server) readWithoutLeader(ctx context.Context, r *kv.Request) *kv.Response {
	if r.Verb != kv.VerbAsk || localReadOf(ctx)&localStale == 0 {
		return nil
	}
	closed := s.replicaOf(r.Key).Closed
	if closed == 0 {
		return nil
	}
	f := s.cfg.Floors.findOrAdd(r.Key)
	need := f.load()
	// A further page must match the first. An unconfirmed floor may lack that page's revision.
	if r.Timestamp > closed && (need.term == 0 || !s.reached(ctx, f, &need, r, closed)) {
		return nil
	}
	resp := s.readReplica(ctx, f, r, closed)
	if resp != nil {
		s.terms.markStale(r.Key)
	}
	return resp
}

// reached reports whether the replica can serve a query, given its closed timestamp.
func (s *Server) reached(
	ctx context.Context, f *floor, need *floorState, r *kv.Request, closed hlc.Timestamp,
) bool {
	switch {
	case r.Timestamp != 0 && r.Timestamp <= closed: // a further page, whose contents are fixed
		return true
	case closed < need.timestamp:
		return false
	case need.covered >= need.revision:
		return true
	}
	status := statusQuery(r.Key)
	resp := s.readReplica(ctx, f, status, closed)
	if resp == nil {
		return false
	}
	revision, _ := keyspace.ReportedRevision(status.Value, resp.Value)
	return revision >= need.revision
}

// readReplica runs a query on the replica, and raises the floor to its response. It returns nil if
// the replica refuses the query for any reason but the size of the response. The response may hold
// one of etcd's errors.
//
// A further page may name a timestamp that the leader chose, and that is not closed here. The
// replica has then reached the revision of the first page, which is in the floor, and cannot have
// passed it. So it has the same keys at its closed timestamp.
func (s *Server) readReplica(
	ctx context.Context, f *floor, r *kv.Request, closed hlc.Timestamp,
) *kv.Response {
	local := *r
	if r.Timestamp == 0 || r.Timestamp > closed {
		local.Timestamp = closed
	}
	resp, err := s.cfg.ReadLocal(ctx, &local)
	switch {
	case err != nil:
		return nil
	case resp.NeededBytes() > 0:
		return resp
	case resp.Code != kv.CodeOK:
		return nil
	}
	revision, _ := keyspace.ReportedRevision(r.Value, resp.Value)
	f.update(func(state *floorState) { state.cover(revision, local.Timestamp) })
	return resp
}
