package driver

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
	"github.com/flotilla-kv/flotilla/server/members"
)

func TestAHungDriverDoesNotUseUpTheCallersTime(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		system := &metapb.RangeDescriptor{Replicas: []*metapb.Replica{{NodeId: 2}, {NodeId: 3}}}
		registry := members.NewRegistry(4, nil, system, nil)
		router := &Router{
			Self: 4, Registry: registry, SystemLeader: func() ids.NodeID { return 0 },
			Conn: func(ids.NodeID) (grpc.ClientConnInterface, error) { return nil, nil },
		}
		var calls int
		var timeout time.Duration // timeout of the last call
		route := func(hangs int) error {
			calls = 0
			_, err := Route(t.Context(), router, nil, func(
				ctx context.Context, _ grpc.ClientConnInterface,
			) (int, error) {
				calls++
				end, _ := ctx.Deadline()
				if timeout = time.Until(end); calls <= hangs {
					<-ctx.Done()
				}
				return 0, ctx.Err()
			})
			return err
		}
		if err := route(1); err != nil || calls != 2 || registry.LastDriver() != 3 {
			t.Fatalf("%d calls, the driver is on %v: %v", calls, registry.LastDriver(), err)
		}
		// The node that answered is tried first, with the full timeout.
		if err := route(0); err != nil || calls != 1 || timeout != noderpc.Timeout {
			t.Fatalf("%d calls, the last with a timeout of %v: %v", calls, timeout, err)
		}
		registry.RecordFailure(3, false)
		if err := route(0); err != nil || timeout != TryTimeout {
			t.Fatalf("a node that has failed gets a timeout of %v: %v", timeout, err)
		}
		// A hung node is tried last, even if it appears to lead the system range.
		registry.RecordFailure(2, true)
		if got := registry.DriverCandidates(2); !slices.Equal(got, []ids.NodeID{3, 2}) {
			t.Fatalf("candidates: %v", got)
		}
		registry.RecordDriver(2)
		if got := registry.DriverCandidates(3); !slices.Equal(got, []ids.NodeID{2, 3}) {
			t.Fatalf("candidates after n2 answered again: %v", got)
		}
	})
}

func TestErrorsMapToStatusCodes(t *testing.T) {
	t.Parallel()
	wrapped := func(err error) error { return fmt.Errorf("drain n4: %w: because", err) }
	for _, c := range []struct {
		err   error
		code  codes.Code
		final bool // no other node is tried
	}{
		{nil, codes.OK, false},
		{wrapped(placement.ErrRefused), codes.FailedPrecondition, true},
		{wrapped(placement.ErrUnknownRange), codes.NotFound, true},
		{wrapped(placement.ErrUnknownNode), codes.NotFound, true},
		{wrapped(meta.ErrRetry), codes.Unavailable, false},
		{ErrNotDriver, codes.Unavailable, false},
		{status.Error(codes.InvalidArgument, "no id"), codes.InvalidArgument, true},
		{refusal.NotJoined.Errorf(noderpc.WaitingToJoin), codes.NotFound, false},
		{status.Error(codes.Unimplemented, "an older node"), codes.Unimplemented, false},
	} {
		got := StatusError(c.err)
		if status.Code(got) != c.code || isFinal(got) != c.final {
			t.Errorf("%v: code %v, final %v", c.err, status.Code(got), isFinal(got))
		}
		if c.err != nil && !strings.Contains(got.Error(), status.Convert(c.err).Message()) {
			t.Errorf("%v has become %v", c.err, got)
		}
	}
}
