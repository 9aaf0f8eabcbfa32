package restore

import (
	"context"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// planQuotas decides whether a full restore replaces the cluster's quotas. Unlike placement rules,
// they suit any set of nodes.
func (r *run) planQuotas(ctx context.Context) error {
	saved := r.contents.quotas
	if !r.o.Everything() || saved == nil && !r.o.Replace {
		return nil
	}
	usage, err := retry(ctx, r.cluster, func(ctx context.Context) (*adminpb.UsageReply, error) {
		return ops.FetchUsage(ctx, r.cluster)
	})
	if errors.Is(err, ops.ErrUnsupported) {
		if n := len(saved.GetQuotas()); n > 0 {
			r.result.warnf("the backup's quotas (%d) are not restored, because the cluster runs a release without quotas", n)
		}
		return nil
	} else if err != nil {
		return err
	}
	current := meta.QuotasOf(usage.GetPrefixes())
	changes := diffNamed(current, saved.GetQuotas(), func(q *metapb.Quota) string {
		return fmt.Sprintf("the quota of %q", q.GetPrefix())
	})
	if len(changes) == 0 {
		return nil
	}
	r.result.Changes = append(r.result.Changes, changes...)
	r.quotas = &metapb.QuotaSet{Quotas: saved.GetQuotas()}
	return r.cluster.replaceQuotas(ctx, r.quotas, true)
}

// replaceQuotas does nothing if set is nil.
func (c *cluster) replaceQuotas(ctx context.Context, set *metapb.QuotaSet, dryRun bool) error {
	if set == nil {
		return nil
	}
	request := &adminpb.SetQuotasRequest{Set: set.GetQuotas(), Replace: true, DryRun: dryRun}
	_, err := retry(ctx, c, func(ctx context.Context) (struct{}, error) {
		return struct{}{}, ops.SetQuotas(ctx, c, request)
	})
	if err != nil && (len(request.Set) > 0 || !errors.Is(err, ops.ErrUnsupported)) {
		return fmt.Errorf("restore the quotas: %w", err)
	}
	return nil
}
