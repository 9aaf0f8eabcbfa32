package health

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// AdminFunc calls f with the Admin service of some node, like ops.Conn.Admin.
type AdminFunc func(ctx context.Context, f func(context.Context, adminpb.AdminClient) error) error

// ErrNoRolloutCheck means that waiting is futile: the rollout check needs every node to probe the
// others on request, which release 0.1.0 does not do.
var ErrNoRolloutCheck = errors.New("runs release 0.1.0, so the nodes cannot tell whether they have caught up")

// CheckRollout returns why a rolling restart may not stop the next node yet, or nil. Each live node
// gives the result of its own check, which is also that of /readyz?rollout. Nodes of 0.2.0 and
// 0.3.0 have no such check, and count as ready.
func (s *Report) CheckRollout(ctx context.Context, call AdminFunc) error {
	var first error
	for _, n := range s.Nodes {
		if !n.Live {
			continue // in a healthy cluster, it has been decommissioned
		}
		var own *adminpb.StatusReply
		err := call(ctx, func(ctx context.Context, admin adminpb.AdminClient) (err error) {
			own, err = admin.Status(ctx, &adminpb.StatusRequest{LocalOnly: true, OfNode: n.ID})
			return err
		})
		switch {
		case err != nil:
			return fmt.Errorf("cannot query n%d: %w", n.ID, err)
		case own.GetReady() && own.GetClusterVersion() == 0:
			return fmt.Errorf("n%d %w", own.GetAnsweredBy(), ErrNoRolloutCheck)
		case len(own.GetNodes()) != 1 || own.GetAnsweredBy() != n.ID:
			return fmt.Errorf("cannot query n%d: another node responded", n.ID)
		}
		// Go on after a node that waits, because a later node of 0.1.0 may be the cause.
		if wait := own.GetNodes()[0].GetRolloutWait(); wait != "" {
			first = cmp.Or(first, fmt.Errorf("n%d reports: %s", n.ID, wait))
		}
	}
	return first
}
