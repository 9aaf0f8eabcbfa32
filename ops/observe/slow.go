package observe

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// slowPerNode requests a node's whole log, because the slowest request may be its oldest.
const slowPerNode = math.MaxUint32

// The stages of a request, as named in SlowRequest.Dominant.
const (
	StageQueue    = "queue"
	StageLockWait = "lock wait"
	StageRaft     = "raft"
	StageFsync    = "fsync"
	StageApply    = "apply"
	StageForward  = "forward"
	// StageDeletedKeys replaces StageApply if the request stepped over at least manyDeletedKeys.
	StageDeletedKeys = "deleted keys"
)

// manyDeletedKeys take about a millisecond to step over.
const manyDeletedKeys = 2000

// SlowOptions configures Slow.
type SlowOptions struct {
	Limit   int           // 0: all that the nodes keep
	Since   time.Time     // only requests that ended later
	Node    uint64        // only this node's
	Min     time.Duration // only requests that took at least this long
	Slowest bool          // sort by duration instead of time
}

// Slow is the merged slow-request log.
type Slow struct {
	Coverage
	Requests []SlowRequest `json:"requests"` // newest first, or slowest first
	// Matched counts the requests before the limit, and Stages adds up their time.
	Matched  int    `json:"matched"`
	Stages   Stages `json:"stages"`
	Dominant string `json:"dominant,omitempty"`
	// Threshold is the lowest --slow-request of the nodes, or 0 if all have the log turned off.
	Threshold float64 `json:"threshold_seconds"`

	share float64
}

// DominantShare returns the share of the time that the requests spent in the dominant stage.
func (s *Slow) DominantShare() float64 { return s.share }

// dominantOf is like Stages.Dominant for the sum of some requests. It names the deleted keys if
// they explain most of the time in StageApply.
func dominantOf(sum Stages, requests []SlowRequest) (name string, share float64) {
	name, share = sum.Dominant()
	explained := 0.0
	for _, r := range requests {
		if r.DeletedKeys >= manyDeletedKeys {
			explained += r.Stages.Apply
		}
	}
	if name == StageApply && explained > sum.Apply/2 {
		return StageDeletedKeys, share * explained / sum.Apply
	}
	return name, share
}

// SlowRequest is a request that took longer than its node's threshold.
type SlowRequest struct {
	Node      uint64    `json:"node"`
	ID        uint64    `json:"id"`   // increases on one node, until it restarts
	Time      time.Time `json:"time"` // when it ended
	Seconds   float64   `json:"seconds"`
	Operation string    `json:"operation"`
	Key       *Key      `json:"key,omitempty"`        // the first one
	KeyHidden bool      `json:"key_hidden,omitempty"` // the caller may not read the key
	Keys      int       `json:"keys"`
	Range     uint64    `json:"range,omitempty"`
	User      string    `json:"user,omitempty"`
	Address   string    `json:"address,omitempty"`
	Result    string    `json:"result"` // "ok", or a phrase such as "timeout"
	Failed    bool      `json:"failed"`
	Stages    Stages    `json:"stages"`
	Dominant  string    `json:"dominant"` // the stage that took longest
	// Skipped counts the slow requests just before this one that the node did not keep.
	Skipped uint64 `json:"skipped,omitempty"`
	// DeletedKeys counts those that the request stepped over.
	DeletedKeys int `json:"deleted_keys,omitempty"`
}

// Stages divides the time of a request.
type Stages struct {
	Queue    float64 `json:"queue_seconds"`
	LockWait float64 `json:"lock_wait_seconds"`
	Raft     float64 `json:"raft_seconds"`
	Fsync    float64 `json:"fsync_seconds"`
	Apply    float64 `json:"apply_seconds"`
	Forward  float64 `json:"forward_seconds"`
}

// Dominant returns the stage that took longest and its share of the time, or "" if none took any.
func (s Stages) Dominant() (name string, share float64) {
	names := []string{StageQueue, StageLockWait, StageRaft, StageFsync, StageApply, StageForward}
	longest, total := 0.0, 0.0
	for i, t := range []float64{s.Queue, s.LockWait, s.Raft, s.Fsync, s.Apply, s.Forward} {
		if total += t; t > longest {
			name, longest = names[i], t
		}
	}
	return name, ratio(longest, total)
}

func (s Stages) plus(o Stages) Stages {
	return Stages{
		s.Queue + o.Queue, s.LockWait + o.LockWait, s.Raft + o.Raft, s.Fsync + o.Fsync,
		s.Apply + o.Apply, s.Forward + o.Forward,
	}
}

// ExplainStage returns the usual cause of a long wait in a stage, and what to check.
func ExplainStage(name string) string {
	switch name {
	case StageQueue:
		return "the node is overloaded or limits the client's rate: look for a busy client with \"flotilla clients\""
	case StageLockWait:
		return "requests wait for transactions or other writes to the same keys: look for a contended key with \"flotilla hot\""
	case StageRaft:
		return "the leader waits for a quorum: check the other nodes' disks and links with \"flotilla top\""
	case StageFsync:
		return "the leader waits for its own disk: compare the nodes' fsync times with \"flotilla top\""
	case StageApply:
		return "reading or applying the data takes long: look for large scans, large values or a busy CPU"
	case StageDeletedKeys:
		return "scans step over deleted keys, which they do once for each run unless they read the past: start them after the last key that was processed"
	case StageForward:
		return "the node waits for the leader on another node: check that node and the links with \"flotilla top\""
	}
	return ""
}

// Slow reports the slow requests that the caller may see.
func (o *Observer) Slow(ctx context.Context, opts SlowOptions) (*Slow, error) {
	m, err := o.members(ctx)
	if err != nil {
		return nil, err
	}
	if m, err = m.only(opts.Node); err != nil {
		return nil, err
	}
	return o.slow(ctx, m, opts)
}

func (o *Observer) slow(ctx context.Context, m membership, opts SlowOptions) (*Slow, error) {
	replies, cov, err := gather(ctx, o, m, func(
		ctx context.Context, conn grpc.ClientConnInterface, node uint64,
	) (*activitypb.SlowRequestsReply, error) {
		return activitypb.NewRequestsClient(conn).SlowRequests(ctx, &activitypb.SlowRequestsRequest{
			NodeId: node, Limit: slowPerNode, AfterUnixMicros: unixMicros(opts.Since),
		})
	})
	if err != nil {
		return nil, err
	}
	s := mergeSlow(replies, opts)
	s.Coverage = cov
	return s, nil
}

func unixMicros(t time.Time) int64 { return max(0, t.UnixMicro()) }

func mergeSlow(replies []*activitypb.SlowRequestsReply, opts SlowOptions) *Slow {
	s := &Slow{}
	for _, r := range replies {
		if t := seconds(r.GetThresholdMicros()); t > 0 && (s.Threshold == 0 || t < s.Threshold) {
			s.Threshold = t
		}
		for _, q := range r.GetRequests() {
			if one := newSlowRequest(r.GetNodeId(), q); one.Seconds >= opts.Min.Seconds() {
				s.Requests, s.Stages = append(s.Requests, one), s.Stages.plus(one.Stages)
			}
		}
	}
	slices.SortStableFunc(s.Requests, func(a, b SlowRequest) int {
		if opts.Slowest {
			return cmp.Compare(b.Seconds, a.Seconds)
		}
		return b.Time.Compare(a.Time)
	})
	s.Dominant, s.share = dominantOf(s.Stages, s.Requests)
	s.Matched, s.Requests = len(s.Requests), first(s.Requests, opts.Limit)
	return s
}

func newSlowRequest(node uint64, q *activitypb.SlowRequest) SlowRequest {
	st := q.GetStages()
	r := SlowRequest{
		Node: node, ID: q.GetId(), Time: time.UnixMicro(q.GetEndUnixMicros()),
		Seconds: seconds(q.GetMicros()), Operation: q.GetOperation(),
		KeyHidden: q.GetKeyHidden(), Keys: int(q.GetKeys()), Range: q.GetRangeId(),
		User: q.GetUser(), Address: q.GetAddress(), Result: q.GetResult(), Failed: q.GetFailed(),
		Skipped: q.GetSkipped(), DeletedKeys: int(q.GetDeletedKeys()),
		Stages: Stages{
			Queue: seconds(st.GetQueueMicros()), LockWait: seconds(st.GetLockWaitMicros()),
			Raft: seconds(st.GetRaftMicros()), Fsync: seconds(st.GetFsyncMicros()),
			Apply: seconds(st.GetApplyMicros()), Forward: seconds(st.GetForwardMicros()),
		},
	}
	if q.GetKey() != nil {
		r.Key = new(keyOf(q.GetKey()))
	}
	r.Dominant, _ = dominantOf(r.Stages, []SlowRequest{r})
	return r
}
