package ops

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// FetchRules returns the cluster's placement rules.
func FetchRules(ctx context.Context, c Caller) (*metapb.RuleSet, error) {
	r, err := Call(ctx, c, adminpb.AdminClient.GetRules, &adminpb.GetRulesRequest{})
	return r.GetRules(), err
}

// StoreRules replaces the cluster's placement rules without a preview. It fails if the cluster's
// version of the rules differs from set.Version.
func StoreRules(ctx context.Context, c Caller, set *metapb.RuleSet) error {
	r, err := SetRules(ctx, c, &adminpb.SetRulesRequest{Rules: set})
	return cmp.Or(err, RulesError(r.GetFaults()))
}

// SetRules sends a request to the placement driver. It first checks that the cluster supports the
// rules, because a driver stores the fields that it does not know, and ignores them.
func SetRules(
	ctx context.Context, c Caller, r *adminpb.SetRulesRequest,
) (*adminpb.SetRulesReply, error) {
	if len(rules.CheckVersion(r.GetRules(), version.Oldest)) > 0 {
		s, err := Call(ctx, c, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
		if err != nil {
			return nil, err
		}
		// A status has no version while the driver is starting.
		if s.GetClusterVersion() == 0 {
			return nil, Errorf(client.ErrUnavailable, "the placement driver is not ready: try again")
		}
		if f := rules.CheckVersion(r.GetRules(), version.Cluster(s.GetClusterVersion())); f != nil {
			return &adminpb.SetRulesReply{Faults: f}, nil
		}
	}
	return Call(ctx, c, adminpb.AdminClient.SetRules, r)
}

// RulesError returns an error if the cluster found any faults in a rule set.
func RulesError(faults []string) error {
	if len(faults) == 0 {
		return nil
	}
	return fmt.Errorf("the cluster rejected the rules, and nothing was changed: %s", strings.Join(faults, "; "))
}
