package recovercmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	planner "github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const (
	// changeTimeout is how long the command waits for the cluster to stop changing.
	changeTimeout = 30 * time.Second
	// electionTimeout is how long a range that seems to have a quorum gets to elect a leader.
	electionTimeout = 10 * time.Second
	// parallelSurveys limits the nodes that are surveyed at once.
	parallelSurveys = 16
)

// plan surveys the nodes until two surveys in a row yield the same plan. One survey is not a
// snapshot: it can miss a range that moves or merges between two of its requests.
func (r *clusterRecovery) plan(ctx context.Context) (*planner.ClusterPlan, *planner.Survey, error) {
	began, previous, announced := time.Now(), "", false
	for ; ; time.Sleep(goneRetryInterval) {
		s, err := r.survey(ctx)
		if err != nil {
			return nil, nil, err
		}
		p, err := r.planFrom(ctx, s)
		switch {
		case err != nil && !errors.Is(err, planner.ErrChanging):
			return nil, nil, err
		case err != nil:
			previous = ""
		case p.Electing && time.Since(began) < electionTimeout:
			previous = ""
		case p.Plan.GetId() == previous:
			return p, s, nil
		default:
			previous = p.Plan.GetId()
		}
		wait, elapsed := silenceLeft(s), time.Since(began)
		if wait > time.Second && !announced && errors.Is(err, errNotSilent) {
			announced = true
			r.app.Logf("waiting %v to be sure that %s stopped", wait.Round(time.Second), humanize.Nodes(r.gone, " and "))
		}
		if previous == "" && elapsed > changeTimeout || elapsed > 2*changeTimeout {
			why := cmp.Or(err, planner.ErrChanging).Error()
			return nil, nil, &client.Error{Verb: "recover", Kind: client.ErrUnavailable, Detail: why}
		}
	}
}

var errNotSilent = fmt.Errorf("%w: a node still hears from one of the --gone nodes; stop it and try again", planner.ErrChanging)

// planFrom plans from one survey.
func (r *clusterRecovery) planFrom(
	ctx context.Context, s *planner.Survey,
) (*planner.ClusterPlan, error) {
	p, err := planner.NewClusterPlan(s, nil)
	switch {
	case err == nil && len(p.Plan.GetSpans()) == 0:
		return p, nil
	case err != nil && !errors.Is(err, planner.ErrChanging):
		return nil, err
	case silenceLeft(s) > 0:
		// Meanwhile the replicas apply their last entries, and the backup uploads its last file.
		return nil, errNotSilent
	case err != nil || r.backup == nil:
		return p, err
	}
	if r.snapshot, err = findSnapshot(ctx, r.backup, s); err != nil {
		return nil, unusable(err)
	}
	return planner.NewClusterPlan(s, &adminpb.RecoveryBackup{
		Timeline: uint64(r.snapshot.Timeline), Checkpoint: uint64(r.snapshot.At),
	})
}

func silenceLeft(s *planner.Survey) (wait time.Duration) {
	for _, n := range s.Nodes {
		wait = max(wait, time.Duration(n.GetWaitMillis())*time.Millisecond)
	}
	return wait
}

// survey queries the first node that responds, then every node that a surveyed one knows, except
// those that are gone.
func (r *clusterRecovery) survey(ctx context.Context) (*planner.Survey, error) {
	s := &planner.Survey{Gone: r.gone}
	known := slices.Clone(r.gone)
	for next := []uint64{0}; len(next) > 0; {
		replies := make([]*adminpb.SurveyReply, len(next))
		group, ctx := errgroup.WithContext(ctx)
		group.SetLimit(parallelSurveys)
		for i, id := range next {
			group.Go(func() (err error) {
				replies[i], err = r.surveyNode(ctx, id)
				return err
			})
		}
		if err := group.Wait(); err != nil {
			return nil, err
		}
		s.Nodes, next = append(s.Nodes, replies...), nil
		known = append(known, replies[0].GetNodeId())
		for _, n := range replies {
			for _, id := range n.GetMembers() {
				if !slices.Contains(known, id) {
					known, next = append(known, id), append(next, id)
				}
			}
		}
	}
	slices.SortFunc(s.Nodes, func(a, b *adminpb.SurveyReply) int {
		return cmp.Compare(a.GetNodeId(), b.GetNodeId())
	})
	return s, nil
}

// surveyNode fetches all pages from one node. ID 0 selects the first node that responds.
func (r *clusterRecovery) surveyNode(ctx context.Context, id uint64) (*adminpb.SurveyReply, error) {
	request := &adminpb.SurveyRequest{NodeId: id, GoneNodes: r.gone}
	all, err := call(ctx, r, adminpb.RecoveryClient.Survey, request)
	for page := all; err == nil && len(page.GetNext()) > 0; {
		request.NodeId, request.Start = all.GetNodeId(), page.GetNext()
		page, err = call(ctx, r, adminpb.RecoveryClient.Survey, request)
		all.Replicas, all.Error = append(all.Replicas, page.GetReplicas()...), page.GetError()
	}
	if errors.Is(err, cli.ErrOlderRelease) {
		return nil, fmt.Errorf(`%w: upgrade all surviving nodes, which needs no quorum, or use "flotilla ranges recover"`, err)
	}
	return all, err
}
