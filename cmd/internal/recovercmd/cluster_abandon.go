package recovercmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/ops/rebuild"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// abandon ends a plan without its remaining steps. It needs neither the backup nor the silence of
// the gone nodes. A node that is down reports the plan when it returns.
func (r *clusterRecovery) abandon(ctx context.Context, id string) (err error) {
	if id = strings.ToLower(strings.TrimSpace(id)); id == "" || r.approved != "" {
		return cli.Usagef("--abandon takes the ID of an unfinished plan, in place of --apply")
	}
	if err := r.connect(ctx); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.nodes.Close()) }()
	s, err := r.nodes.Survey(ctx)
	if err != nil {
		return err
	}
	s.Nodes = slices.DeleteFunc(s.Nodes, func(n *adminpb.SurveyReply) bool {
		return n.GetError() != ""
	})
	plans := []*adminpb.RecoveryPlan{s.Recorded()}
	if plans[0].GetId() != id && rebuild.SystemServes(s) {
		if plans, err = r.nodes.MarkedPlans(ctx); err != nil {
			return err
		}
	}
	i := slices.IndexFunc(plans, func(p *adminpb.RecoveryPlan) bool { return p.GetId() == id })
	if i < 0 {
		return conflict(fmt.Sprintf("there is no plan %q: flotilla status shows an unfinished one", id))
	}
	plan := plans[i]
	plan.Abandoned = plan.GetAbandoned() || !plan.GetFinished()
	if !plan.GetFinished() && s.HoldsOffline() {
		// A plan must also be abandonable while some ranges cannot serve.
		if err := r.admitClients(ctx, plan); err != nil {
			r.app.Logf("note   the recovered ranges stay offline until another recovery, or flotilla mode read-write --force: %v", err)
		}
	}
	if err := r.nodes.Finish(ctx, s, plan); err != nil {
		return err
	}
	state, text := stateFinished, "had already finished"
	if plan.GetAbandoned() {
		state, text = stateAbandoned, "is abandoned: data may be missing, and backups continue with what is there"
		if b := plan.GetBackup(); b != nil {
			text += fmt.Sprintf("; flotilla restore --at %d has the data from before the failure", b.GetCheckpoint())
		}
	}
	if r.app.IsJSON() {
		return r.app.PrintJSON(map[string]string{"id": id, "state": state})
	}
	_, err = fmt.Fprintf(r.app.Stdout, "Plan %s %s.\n", id, text)
	return err
}
