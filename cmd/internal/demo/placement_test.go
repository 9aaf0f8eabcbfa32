package demo

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// transferringDriver is a placement driver whose leader transfer outlasts a number of queries.
type transferringDriver struct {
	adminpb.AdminClient
	pausedBy string
	queries  int // until the transfer ends
}

func (d *transferringDriver) Status(
	context.Context, *adminpb.StatusRequest, ...grpc.CallOption,
) (*adminpb.StatusReply, error) {
	return &adminpb.StatusReply{Ranges: 1, PausedBy: d.pausedBy}, nil
}

func (d *transferringDriver) Pause(
	_ context.Context, r *adminpb.PauseRequest, _ ...grpc.CallOption,
) (*adminpb.PauseReply, error) {
	d.pausedBy = r.GetBy()
	return &adminpb.PauseReply{}, nil
}

func (d *transferringDriver) Operators(
	context.Context, *adminpb.OperatorsRequest, ...grpc.CallOption,
) (*adminpb.OperatorsReply, error) {
	if d.queries == 0 {
		return &adminpb.OperatorsReply{}, nil
	}
	d.queries--
	return &adminpb.OperatorsReply{Operators: []*adminpb.Operator{{Kind: "balance-leaders"}}}, nil
}

func TestPauseWaitsForARunningLeaderTransfer(t *testing.T) {
	for before, after := range map[string]string{"": pausedBy, pausedBy: pausedBy, "ann": "ann"} {
		d := &transferringDriver{pausedBy: before, queries: 3}
		if err := pauseAndWait(t.Context(), d, 8); err != nil || d.queries > 0 || d.pausedBy != after {
			t.Errorf("paused by %q, then by %q; the transfer still runs: %t; error: %v",
				before, d.pausedBy, d.queries > 0, err)
		}
	}
}
