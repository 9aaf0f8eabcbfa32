package health

import (
	"context"
	"fmt"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// AdminFunc calls f with the Admin service of some node, like ops.Conn.Admin.
type AdminFunc func(ctx context.Context, f func(context.Context, adminpb.AdminClient) error) error

// RolloutWait returns why a rolling restart may not stop the next node yet, or "". Each live node
// gives the result of its own check, which is also that of /readyz?rollout. Releases before 0.4.0
// have no such check, and count as ready.
func (s *Report) RolloutWait(ctx context.Context, call AdminFunc) string {
	for _, n := range s.Nodes {
		if !n.Live {
			continue // in a healthy cluster, it has been decommissioned
		}
		var wait string
		err := call(ctx, func(ctx context.Context, admin adminpb.AdminClient) error {
			own, err := admin.Status(ctx, &adminpb.StatusRequest{LocalOnly: true, OfNode: n.ID})
			wait = "it did not give its own status"
			if nodes := own.GetNodes(); len(nodes) == 1 && own.GetAnsweredBy() == n.ID {
				wait = nodes[0].GetRolloutWait()
			}
			return err
		})
		if err != nil {
			wait = err.Error()
		}
		if wait != "" {
			return fmt.Sprintf("do not stop another node yet, because n%d is not ready for it: %s", n.ID, wait)
		}
	}
	return ""
}
