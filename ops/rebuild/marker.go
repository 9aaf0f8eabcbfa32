package rebuild

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// The survivors enforce an unfinished plan themselves (server/admin/recover_unfinished.go). A plan
// that writes back a backup also has a restore marker in range 1, for the nodes that join later. It
// is stored as soon as range 1 serves. The gone nodes are still members then, so the cluster is not
// healthy, and no other range has been rebuilt, so no base backup can have read incomplete data.

// markerPrefix begins a marker's name. Backup agents wait while such a marker exists.
const markerPrefix = "recover-"

// markerName is the same for a plan and for those that continue it.
func markerName(plan *adminpb.RecoveryPlan) string {
	return fmt.Sprint(markerPrefix, plan.GetStarted())
}

// Marker writes the restore marker of one plan. It does nothing for a plan without a backup.
type Marker struct {
	plan   *adminpb.RecoveryPlan
	header record.Header
	holder *record.Holder
}

// NewMarker returns a plan's marker, which it does not store.
func (r *Cluster) NewMarker(plan *adminpb.RecoveryPlan) *Marker {
	header := record.Header{Name: markerName(plan), Owner: record.NewOwner()}
	holder := record.NewHolder(r.Conn, header)
	holder.Shared = true // runs of one plan can overlap safely
	return &Marker{plan, header, holder}
}

// Create stores the marker. It fails with ops.ErrRefused if the cluster cannot have another one.
func (m *Marker) Create(ctx context.Context) error {
	if m.plan.GetBackup() == nil {
		return nil
	}
	stored := proto.CloneOf(m.plan)
	if proto.Size(stored) > record.MaxState {
		stored.Spans = nil
	}
	state, err := proto.Marshal(stored)
	if err != nil {
		return err
	}
	return m.holder.Put(ctx, record.Restore{
		Header:      m.header,
		Description: "the spans of recovery plan " + m.plan.GetId(),
		Advice:      "finish the recovery: " + m.plan.GetCommand(),
		At:          hlc.Timestamp(m.plan.GetBackup().GetCheckpoint()), State: state,
	})
}

// RenewDuring renews the marker while work runs. Failed renewals are ignored, because they decide
// only whether the status says "in progress" or "interrupted".
func (m *Marker) RenewDuring(ctx context.Context, work func() error) error {
	err := record.RenewDuring(ctx, record.RenewEvery,
		func(ctx context.Context) error { _ = m.holder.Renew(ctx); return nil },
		func(context.Context) error { return work() })
	if err != nil {
		m.holder.Stop(ctx, func(last *record.Restore) { last.Owner = "" })
	}
	return err
}

// MarkedPlans returns the plans that have a marker. One that was too large has no spans.
func (r *Cluster) MarkedPlans(ctx context.Context) ([]*adminpb.RecoveryPlan, error) {
	ctx, cancel := r.Limit(ctx)
	defer cancel()
	all, err := record.New(r.Client).Restores(ctx)
	var plans []*adminpb.RecoveryPlan
	for _, m := range all {
		plan := &adminpb.RecoveryPlan{}
		if strings.HasPrefix(m.Name, markerPrefix) && proto.Unmarshal(m.State, plan) == nil {
			plans = append(plans, plan)
		}
	}
	return plans, err
}

// SystemServes reports whether the markers can be read.
func SystemServes(s *recovery.Survey) bool {
	return slices.ContainsFunc(s.Nodes, func(n *adminpb.SurveyReply) bool {
		all := n.GetReplicas()
		return len(all) > 0 && all[0].GetCopy().GetServes() &&
			all[0].GetCopy().GetRange().GetDescriptor_().GetRangeId() == ids.SystemRange
	})
}
