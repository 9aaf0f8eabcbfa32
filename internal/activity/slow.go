package activity

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
)

const (
	maxSlowRequests = 2048
	// slowPerSecond limits the requests that are logged in one second, so that a flood is cheap and
	// the log still covers about a minute. Beyond it, a request is logged only if it took more than
	// twice as long as all others in that second.
	slowPerSecond = 32
)

// SlowRequest describes a request for the slow-request log.
type SlowRequest struct {
	Operation *Operation
	Client    *Client // may be nil
	User      string
	Keyspace  string
	Key       []byte // the first key, without an internal prefix
	Keys      int    // 0 if the request names no user's key
	Range     ids.RangeID
	Result    string // a fixed phrase: an error's text could contain keys
	Failed    bool
	Times     reqtrace.Times
	// DeletedKeys is how many the request has stepped over.
	DeletedKeys int
}

// slowEntry is a logged request. It is immutable.
type slowEntry struct {
	id, skipped           uint64
	endMicros             int64
	operation             *Operation
	user, address, result string
	key                   *key // may be nil
	keys, deletedKeys     int
	rangeID               ids.RangeID
	failed                bool
	times                 reqtrace.Times
}

type slowLog struct {
	total, skipped atomic.Uint64
	// The current second, with the number and the longest duration of the requests logged in it.
	// Races between their updates only let a few more requests in.
	second, logged, longest atomic.Int64

	mu        sync.Mutex
	entries   []*slowEntry // a ring, indexed by ID
	lastID    uint64
	lastMicro int64
}

// Threshold returns the duration from which a request is slow. If it is not positive, none is.
func (r *Recorder) Threshold() time.Duration { return r.cfg.SlowRequest }

// AdmitSlow reports whether the caller must pass a request that ended at now to LogSlow. A request
// that timed out counts as slow however short its timeout was.
func (r *Recorder) AdmitSlow(now, took time.Duration, timedOut bool) bool {
	threshold := r.cfg.SlowRequest
	return (took >= threshold || timedOut) && threshold > 0 && r.slow.admit(now, took)
}

func (l *slowLog) admit(now, took time.Duration) bool {
	l.total.Add(1)
	second := int64(now / time.Second)
	if seen := l.second.Load(); second > seen && l.second.CompareAndSwap(seen, second) {
		l.logged.Store(0)
		l.longest.Store(0)
	}
	longest := l.longest.Load()
	if l.logged.Load() >= slowPerSecond && int64(took) <= 2*longest {
		l.skipped.Add(1)
		return false
	}
	l.logged.Add(1)
	l.longest.Store(max(longest, int64(took)))
	return true
}

// LogSlow logs a request that AdmitSlow has admitted. It keeps none of the request's memory.
func (r *Recorder) LogSlow(s *SlowRequest) {
	e := &slowEntry{
		operation: s.Operation, user: clip(s.User), result: s.Result, keys: s.Keys,
		rangeID: s.Range, failed: s.Failed, times: s.Times, deletedKeys: s.DeletedKeys,
	}
	if s.Client != nil {
		e.address = s.Client.Address
	}
	if s.Keys > 0 || s.Keyspace != "" {
		e.key = new(newKey(s.Keyspace, s.Key, hashKey(s.Keyspace, s.Key)))
	}
	wall, l := r.cfg.Wall(), &r.slow
	l.mu.Lock()
	defer l.mu.Unlock()
	// Times are unique and increasing, so that a caller who polls for later ones misses none.
	l.lastID, l.lastMicro = l.lastID+1, max(l.lastMicro+1, wall*1000)
	e.id, e.endMicros, e.skipped = l.lastID, l.lastMicro, l.skipped.Swap(0)
	if len(l.entries) < maxSlowRequests {
		l.entries = append(l.entries, e)
	} else {
		l.entries[(e.id-1)%maxSlowRequests] = e
	}
}

func (l *slowLog) newestFirst() []*slowEntry {
	l.mu.Lock()
	defer l.mu.Unlock()
	oldest := int(l.lastID % maxSlowRequests)
	all := slices.Concat(l.entries[oldest:], l.entries[:oldest])
	slices.Reverse(all)
	return all
}
