package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// planRules returns the rules that the cluster will have, and whether they differ from its current
// ones. It fails if the cluster's nodes cannot satisfy them.
func (r *run) planRules(ctx context.Context) (set *metapb.RuleSet, changed bool, err error) {
	reply, err := callAdmin(ctx, r.cluster, adminpb.AdminClient.GetRules,
		&adminpb.GetRulesRequest{})
	if err != nil {
		return nil, false, err
	}
	current := reply.GetRules()
	if !r.o.Everything() || r.o.SkipRules {
		return current, false, nil
	}
	set = &metapb.RuleSet{Version: current.GetVersion(), Rules: slices.Clone(current.GetRules())}
	switch {
	case r.contents.rules != nil:
		set.Rules = r.contents.rules.GetRules()
		r.result.Rules = int64(len(set.Rules))
	case r.o.Replace:
		// No rules had been set. The default rule then came from the nodes' flags, which are not in
		// the backup, so the current one stays.
		set.Rules = slices.DeleteFunc(set.Rules, func(rule *metapb.Rule) bool {
			return len(rule.GetPrefix()) > 0 || rule.GetKeyspace() != ""
		})
	}
	if proto.Equal(set, current) {
		return current, false, nil
	}
	r.result.Changes = append(r.result.Changes, describeRules(current, set)...)
	// Until a cluster has needed keyspaces, its nodes refuse rules for them, even in a dry run.
	// Such a rule is checked as if it were for a prefix: only its placement can be at fault.
	isForKeyspace := func(rule *metapb.Rule) bool { return rule.GetKeyspace() != "" }
	trial, accepted := proto.CloneOf(set), slices.ContainsFunc(current.GetRules(), isForKeyspace)
	for _, rule := range trial.GetRules() {
		if isForKeyspace(rule) && !accepted {
			rule.Prefix, rule.Keyspace = []byte("\x00keyspace "+rule.GetKeyspace()), ""
		}
	}
	return set, true, r.cluster.setRules(ctx, trial, true)
}

func (c *cluster) setRules(ctx context.Context, set *metapb.RuleSet, dryRun bool) error {
	reply, err := retry(ctx, c, func(ctx context.Context) (*adminpb.SetRulesReply, error) {
		reply, err := ops.SetRules(ctx, c, &adminpb.SetRulesRequest{Rules: set, DryRun: dryRun})
		if errors.Is(err, ops.ErrRefused) {
			// The marker has raised the cluster version, but this node may not know that yet.
			err = ops.Errorf(client.ErrUnavailable, "%v", err)
		}
		return reply, err
	})
	switch {
	case err != nil:
		return fmt.Errorf("restore the placement rules: %w", err)
	case len(reply.GetFaults()) > 0:
		return invalidf("the backup's placement rules do not fit this cluster: %s; start nodes that satisfy them, or add --skip-rules to keep the cluster's rules", strings.Join(reply.GetFaults(), "; "))
	}
	return nil
}
