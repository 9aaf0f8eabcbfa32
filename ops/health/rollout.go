package health

import (
	"context"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// AdminFunc calls f with the Admin service of some node, like ops.Conn.Admin.
type AdminFunc func(ctx context.Context, f func(context.Context, adminpb.AdminClient) error) error

// RolloutWait returns why a rolling restart may not stop the next node yet, or "". Each live node
// gives the result of its own check, which is also that of /readyz?rollout. Nodes before 0.4.0
// have no such check, and count as ready. The check cannot pass while any node runs 0.1.0.
func (s *Report) RolloutWait(ctx context.Context, call AdminFunc) string {
	for _, n := range s.Nodes {
		if !n.Live {
			continue // in a healthy cluster, it has been decommissioned
		}
		var wait string
		err := call(ctx, func(ctx context.Context, admin adminpb.AdminClient) error {
			own, err := admin.Status(ctx, &adminpb.StatusRequest{LocalOnly: true, OfNode: n.ID})
			if err != nil {
				return err
			}
			if len(own.GetNodes()) != 1 || own.GetAnsweredBy() != n.ID {
				return errors.New("another node responded")
			}
			wait = own.GetNodes()[0].GetRolloutWait()
			return nil
		})
		if err != nil {
			return fmt.Sprintf("do not stop another node yet; cannot query n%d: %v", n.ID, err)
		}
		if wait != "" {
			return fmt.Sprintf("do not stop another node yet; n%d reports: %s", n.ID, wait)
		}
	}
	return ""
}
