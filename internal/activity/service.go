package activity

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/cpustat"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// Defaults for requests that leave a field at 0.
const (
	defaultWindow  = time.Minute
	defaultLimit   = 100
	defaultClients = 1000
)

// service implements activitypb.RequestsServer. Permissions are checked when a record is read, so a
// revoked grant also hides older records. Package auth reserves Rates for administrators.
type service struct {
	activitypb.UnimplementedRequestsServer
	*Recorder
	permissions func(context.Context) *access.Set
}

// Register adds the service to a gRPC server. permissions returns those of a call's user, or nil if
// the caller is unrestricted.
func (r *Recorder) Register(
	g grpc.ServiceRegistrar, permissions func(context.Context) *access.Set,
) {
	activitypb.RegisterRequestsServer(g, &service{Recorder: r, permissions: permissions})
}

func isAdmin(perms *access.Set) bool { return perms.Global()&access.Admin != 0 }

// isUser reports whether a record belongs to the caller. A caller who has no permissions, as after
// their token has expired, owns none.
func isUser(perms *access.Set, user string) bool {
	return user != "" && user == perms.Name() && (perms.Any() || len(perms.Keyspaces()) > 0)
}

// MaySeeUser reports whether a caller may see a user's connections.
func MaySeeUser(perms *access.Set, user string) bool {
	return isAdmin(perms) || isUser(perms, user)
}

// mayRead also holds for the whole of a truncated key, because grants are for prefixes.
func mayRead(perms *access.Set, k *key) bool {
	if k.keyspace != "" {
		return perms.Keyspace(k.keyspace)&access.Read != 0
	}
	return perms.Key(k.internal())&access.Read != 0
}

// Rates implements activitypb.RequestsServer.
func (s *service) Rates(
	_ context.Context, r *activitypb.RatesRequest,
) (*activitypb.RatesReply, error) {
	window := cmp.Or(time.Duration(r.GetWindowSeconds())*time.Second, defaultWindow)
	step := min(max(time.Duration(r.GetStepSeconds())*time.Second, tickEvery), time.Hour)
	step = (step + tickEvery - 1).Truncate(tickEvery)
	now, tick := s.cfg.Wall(), tickEvery.Milliseconds()
	return &activitypb.RatesReply{
		NodeId: uint64(s.cfg.Self), NowUnixMillis: now, StepSeconds: uint32(step / time.Second),
		// The window ends at the last tick, so that it always has the same number of intervals.
		Intervals: s.rates.since(now-now%tick-window.Milliseconds()-1, step.Milliseconds()),
		Cores:     uint32(cpustat.Cores()), Clients: uint32(s.clients.count()),
	}, nil
}

// HotKeys implements activitypb.RequestsServer.
func (s *service) HotKeys(
	ctx context.Context, r *activitypb.HotKeysRequest,
) (*activitypb.HotKeysReply, error) {
	perms, reply := s.permissions(ctx), &activitypb.HotKeysReply{NodeId: uint64(s.cfg.Self)}
	for _, k := range selectKeys(s.hot.significant(s.Now()), r, perms) {
		reply.Keys = append(reply.Keys, &activitypb.HotKey{
			Key: k.proto(), RangeId: uint64(s.cfg.RangeOf(k.internal())),
			Seconds:         hotWindow.Seconds(),
			ReadsPerSecond:  float64(k.counts.reads) / hotWindow.Seconds(),
			WritesPerSecond: float64(k.counts.writes) / hotWindow.Seconds(),
		})
	}
	for _, k := range selectKeys(s.contended.list(s.Now()), r, perms) {
		reply.Contended = append(reply.Contended, &activitypb.ContendedKey{
			Key: k.proto(), RangeId: uint64(s.cfg.RangeOf(k.internal())),
			Waiting:            float64(k.counts.waited) / hotWindow.Seconds(),
			ConflictsPerSecond: float64(k.counts.conflicts) / hotWindow.Seconds(),
		})
	}
	return reply, nil
}

// selectKeys returns the first keys that a request asks for and its caller may read.
func selectKeys[C counts[C]](
	all []countedKey[C], r *activitypb.HotKeysRequest, perms *access.Set,
) (selected []countedKey[C]) {
	for _, k := range all {
		at := k.internal()
		if !mayRead(perms, &k.key) || len(r.GetEnd()) > 0 &&
			(bytes.Compare(at, r.GetStart()) < 0 || bytes.Compare(at, r.GetEnd()) >= 0) {
			continue
		}
		selected = append(selected, k)
		if uint32(len(selected)) == cmp.Or(r.GetLimit(), defaultLimit) {
			break
		}
	}
	return selected
}

// SlowRequests implements activitypb.RequestsServer.
func (s *service) SlowRequests(
	ctx context.Context, r *activitypb.SlowRequestsRequest,
) (*activitypb.SlowRequestsReply, error) {
	perms := s.permissions(ctx)
	reply := &activitypb.SlowRequestsReply{
		NodeId: uint64(s.cfg.Self), ThresholdMicros: uint64(max(s.Threshold(), 0).Microseconds()),
	}
	if isAdmin(perms) {
		reply.Total = s.slow.total.Load()
	}
	for _, e := range s.slow.newestFirst() {
		if e.endMicros <= r.GetAfterUnixMicros() ||
			uint32(len(reply.Requests)) == cmp.Or(r.GetLimit(), defaultLimit) {
			break
		}
		if p := e.shownTo(perms); p != nil {
			reply.Requests = append(reply.Requests, p)
		}
	}
	return reply, nil
}

// shownTo returns what a caller may see of the request, or nil if they may see nothing.
func (e *slowEntry) shownTo(perms *access.Set) *activitypb.SlowRequest {
	own, readable := isAdmin(perms) || isUser(perms, e.user), e.key != nil && mayRead(perms, e.key)
	if !own && !readable {
		return nil
	}
	p := &activitypb.SlowRequest{
		Id: e.id, EndUnixMicros: e.endMicros, Operation: e.operation.name, Keys: uint32(e.keys),
		RangeId: uint64(e.rangeID), Result: e.result, Failed: e.failed,
		KeyHidden: e.key != nil && !readable, DeletedKeys: uint32(e.deletedKeys),
	}
	micros := func(s reqtrace.Stage) uint64 {
		n := uint64(e.times[s].Microseconds())
		p.Micros += n
		return n
	}
	p.Stages = &activitypb.Stages{
		QueueMicros: micros(reqtrace.Queue), LockWaitMicros: micros(reqtrace.LockWait),
		RaftMicros: micros(reqtrace.Raft), FsyncMicros: micros(reqtrace.Fsync),
		ApplyMicros: micros(reqtrace.Apply), ForwardMicros: micros(reqtrace.Forward),
	}
	if readable {
		p.Key = e.key.proto()
	}
	if own {
		p.User, p.Address = e.user, e.address
	}
	if isAdmin(perms) {
		p.Skipped = e.skipped
	}
	return p
}

// Clients implements activitypb.RequestsServer.
func (s *service) Clients(
	ctx context.Context, r *activitypb.ClientsRequest,
) (*activitypb.ClientsReply, error) {
	perms := s.permissions(ctx)
	list, users := s.clients.list(s.Now())
	list = slices.DeleteFunc(list, func(c *activitypb.Client) bool {
		return !MaySeeUser(perms, c.User)
	})
	for _, c := range list {
		if perms.Keyspace(c.Keyspace)&access.Read == 0 {
			c.Keyspace = ""
		}
	}
	slices.SortFunc(list, func(a, b *activitypb.Client) int {
		byRate := cmp.Compare(b.RequestsPerSecond, a.RequestsPerSecond)
		return cmp.Or(byRate, cmp.Compare(a.Id, b.Id))
	})
	users = slices.DeleteFunc(users, func(u *activitypb.UserTraffic) bool {
		return !MaySeeUser(perms, u.User)
	})
	for _, u := range users {
		if perms.Keyspace(u.Keyspace)&access.Read == 0 {
			u.Keyspace = ""
		}
	}
	users = MergeUsers(users)
	return &activitypb.ClientsReply{
		NodeId: uint64(s.cfg.Self), Total: uint32(len(list)), CountsClosedConnections: true,
		Clients: list[:min(uint32(len(list)), cmp.Or(r.GetLimit(), defaultClients))],
		Users:   users[:min(len(users), defaultClients)],
	}, nil
}
