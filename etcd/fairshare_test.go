package etcd

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/fairshare"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// deniedBackend denies every request, which shows that the request has reached it.
type deniedBackend struct{ Backend }

func (deniedBackend) Do(context.Context, *kv.Request) (*kv.Response, error) {
	return &kv.Response{Code: kv.CodeDenied}, nil
}

// The scheduler does not run in this test, so a request that waits for its share times out.
func TestOnlyTheBusyKeyspaceWaitsForItsShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		scheduler := fairshare.New(func() time.Duration { return 0 })
		s := New(Config{Backend: deniedBackend{}, Scheduler: scheduler})
		s.ctx = t.Context()
		t.Cleanup(s.running.Wait)
		scheduler.Take(fairshare.Tenant{Keyspace: "quiet"}, 1)
		ann := fairshare.Tenant{Keyspace: "busy", User: "ann"}
		scheduler.Take(ann, maxRequests)
		go func() { _, _ = scheduler.Wait(t.Context(), ann, 1) }()
		synctest.Wait()
		put := func(ctx context.Context) error {
			_, err := s.Put(ctx, &pb.PutRequest{Key: []byte("k")})
			return err
		}
		renew := func(ctx context.Context) error {
			head, _ := s.headOf(ctx)
			_, err := s.queryStatus(ctx, head)
			if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
				_, _, err = s.leaseTTL(ctx, 1, true)
			}
			return err
		}
		started := rpctypes.ErrGRPCPermissionDenied
		for i, c := range []struct {
			keyspace, user string
			send           func(context.Context) error
			inFlight       int
			want           error
		}{
			{"busy", "ann", put, 0, rpctypes.ErrGRPCTimeout},
			{"busy", "ann", put, maxRequests * 3 / 4, rpctypes.ErrGRPCRequestTooManyRequests},
			{"busy", "ann", renew, maxRequests * 3 / 4, started},
			{"busy", "bob", put, maxRequests * 3 / 4, rpctypes.ErrGRPCTimeout},
			{"quiet", "ann", put, maxRequests * 3 / 4, started},
		} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			call := s.observe(ctx, &pb.PutRequest{})
			call.admit(context.WithValue(ctx, keyspaceKey{}, c.keyspace), c.user)
			s.port.Calls.Add("", c.inFlight-s.port.Calls.Total())
			if err := c.send(call); !errors.Is(err, c.want) {
				t.Errorf("case %d: got %v, want %v", i, err, c.want)
			}
			cancel()
		}
	})
}

func TestRequestsAreChargedToTheKeyspacesOwnUser(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	addUsers(t, s)
	root, ann := enableAuth(t, s)
	for want, ctx := range map[string]context.Context{"etcd:root": root, "etcd:ann": ann, "": t.Context()} {
		head := kv.KeyspaceHead(DefaultKeyspace)
		r := statusQuery(head)
		if _, err := s.send(ctx, head, r); err != nil {
			t.Fatal(err)
		}
		if got := s.tenantOf(ctx, head, r).User; got != want || string(r.User()) != want {
			t.Errorf("charged to %q here and to %q at the leader, want %q", got, r.User(), want)
		}
	}
}

func TestTwoFirstCallsOfAConnectionBothGetTheReserve(t *testing.T) {
	t.Parallel()
	const budget = 64 << 20
	s := New(Config{Memory: membudget.New(budget)})
	other := s.cfg.Memory.ConnAt(nil).Claim(membudget.Call)
	other.Add(budget / 3 / 8) // puts it in the same queue
	other.Add(budget)
	defer other.Release()
	conn, ctx := s.cfg.Memory.ConnAt(nil), context.WithValue(t.Context(), keyspaceKey{}, "quiet")
	calls := []*callMemory{
		{Context: ctx, claim: conn.Claim(membudget.Call)}, {Context: ctx, claim: conn.Claim(membudget.Call)},
	}
	for i, call := range calls {
		chargeMemory(call)
		if err := call.claim.TryGrow(budget / 3 / 8); err != nil {
			t.Errorf("call %d: %v", i, err)
		}
		call.end()
	}
}
