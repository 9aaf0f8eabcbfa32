package server

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

func TestUnfitNodeTransfersLeadersWithoutPlacement(t *testing.T) {
	t.Parallel()
	nodes := startNodes(t, 3)
	nodes[0].split(t, 8)
	nodes[0].healthy(t, 3, 0)
	eventually(t, "placement pauses", func(ctx context.Context) error {
		_, err := nodes[0].Pause(ctx, &adminpb.PauseRequest{Paused: true, By: "test"})
		return err
	})
	// The two nodes with the most leaders fail, and must not transfer them to each other.
	slices.SortFunc(nodes, func(a, b *testNode) int { return b.leads() - a.leads() })
	for _, sick := range nodes[:2] {
		sick.n.s.alarms.Raise("disk", alarm.Alarm{Severity: alarm.Problem, ShedLeaders: true})
	}
	eventually(t, "the intact node leads every range", func(context.Context) error {
		if left := nodes[0].leads() + nodes[1].leads(); left > 0 {
			return fmt.Errorf("%d leaders remain", left)
		}
		return nil
	})
}

func TestAlarmsReachTheStatusAndMoveLeaders(t *testing.T) {
	t.Parallel()
	nodes := startNodes(t, 3)
	nodes[0].split(t, 8)
	nodes[0].healthy(t, 3, 0)
	sick := nodes[slices.IndexFunc(nodes, func(r *testNode) bool { return r.leads() > 0 })]
	other := nodes[slices.IndexFunc(nodes, func(r *testNode) bool { return r != sick })]
	shows := func(alarms int, problems ...string) {
		t.Helper()
		eventually(t, "the status reflects the alarms", func(ctx context.Context) error {
			reply, err := other.n.admin.Status(ctx, &adminpb.StatusRequest{})
			if err != nil {
				return err
			}
			count := 0
			for _, n := range reply.GetNodes() {
				count += len(n.GetAlarms())
			}
			if count != alarms || !slices.Equal(reply.GetProblems(), problems) {
				return fmt.Errorf("%d alarms, problems %q", count, reply.GetProblems())
			}
			return nil
		})
	}

	sick.n.s.alarms.Raise("setting", alarm.Alarm{Text: "has a risky setting"})
	shows(1)
	sick.n.s.alarms.Raise("disk", alarm.Alarm{
		Text: "has a bad disk", Severity: alarm.Problem, ShedLeaders: true,
	})
	shows(2, fmt.Sprintf("%v has a bad disk", sick.n.self))
	eventually(t, "the leaders are transferred", func(context.Context) error {
		if n := sick.leads(); n > 0 {
			return fmt.Errorf("%d leaders remain", n)
		}
		return nil
	})

	sick.n.s.alarms.Clear("disk")
	shows(1)
}
