package admin

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestAShortageOfCPUExplainsMissedProbesForAWhile(t *testing.T) {
	t.Parallel()
	var l lateNodes
	began := time.Unix(1, 0)
	status := func(alarms ...*adminpb.Alarm) *adminpb.NodeStatus {
		return &adminpb.NodeStatus{Node: &metapb.NodeDescriptor{NodeId: 2}, Alarms: alarms}
	}
	explained := func(after time.Duration) bool {
		s := status()
		l.recall(s, began.Add(after))
		return len(s.Alarms) > 0
	}
	l.note(status(&adminpb.Alarm{Name: "other"}, &adminpb.Alarm{Late: true}), began)
	if !explained(time.Second) || explained(lateFor) {
		t.Errorf("the alarm must be recalled for exactly %v", lateFor)
	}
	if l.note(status(&adminpb.Alarm{Name: "other"}), began); explained(time.Second) {
		t.Error("the alarm is recalled after the node has cleared it")
	}
}

// slowConn fails each call after a delay, or when its deadline passes.
type slowConn struct {
	grpc.ClientConnInterface
	delay time.Duration
}

func (c slowConn) Invoke(ctx context.Context, _ string, _, _ any, _ ...grpc.CallOption) error {
	if err := ctxtime.Sleep(ctx, c.delay); err != nil {
		return status.FromContextError(err).Err()
	}
	return status.Error(codes.Unavailable, "connection refused")
}

func TestOnlyANodeThatTimesOutIsExplainedByItsCPUAlarm(t *testing.T) {
	withFakeCluster(t, func(t *testing.T, n1, _, _ *fakeNode) {
		for delay, explained := range map[time.Duration]bool{0: false, time.Hour: true} {
			n1.cfg.Router.Conn = func(to ids.NodeID) (grpc.ClientConnInterface, error) {
				if to == 3 {
					return slowConn{delay: delay}, nil
				}
				return slowConn{delay: probeTimeout / 2}, nil
			}
			_, n3 := silentN3()
			n3.Alarms = []*adminpb.Alarm{{Late: true}}
			n1.late.note(n3, time.Now())
			_, n3 = silentN3()
			absent := []*adminpb.NodeStatus{n3}
			n1.verifyUnreachable(t.Context(), &adminpb.StatusReply{}, absent, []ids.NodeID{2}, 0)
			if len(n3.Alarms) > 0 != explained {
				t.Errorf("n3 fails after %v, and has the alarms %v", delay, n3.Alarms)
			}
		}
	})
}
