package agent

import (
	"context"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// siteNotes keeps in the target what another site needs to know about this cluster.
type siteNotes struct {
	*tenure
	demotion format.Demotion // as last stored
}

// refresh follows each read of the mode. The next call repeats what has failed.
func (n *siteNotes) refresh(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := n.noteDemotion(ctx); err != nil {
		n.Logger.Debug("cannot note that the cluster is offline", "error", err)
	}
}

// noteDemotion stores where the lost writes end. Readers check that the log reaches that version.
// The note waits for the promotion, because until then a switch may be given up.
func (n *siteNotes) noteDemotion(ctx context.Context) error {
	r := n.modes.Record()
	note := format.Demotion{
		Timeline: n.timeline, Promotion: hlc.Timestamp(r.GetSeenPromotion()),
		Last: hlc.Timestamp(r.GetVersion()),
	}
	if !r.GetDemoted() || r.Unfinished() || r.GetSeenPromotion() <= r.GetVoidPromotion() ||
		note == n.demotion {
		return nil
	}
	err := n.Backup.WriteNote(ctx, note)
	if err == nil {
		n.demotion = note
	}
	return err
}
