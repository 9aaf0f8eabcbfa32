package agent

import (
	"context"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// revocationsEvery lets a revocation reach the target about as soon as a write does.
const revocationsEvery = 2 * time.Second

// siteNotes keeps in the target what another site needs to know about this cluster.
type siteNotes struct {
	*tenure
	demotion format.Demotion // as last stored

	revoked   map[string]bool // the keys that this tenure has stored
	revokedAt time.Time       // when the nodes were last queried

	predecessors []uint64 // as last stored
}

// refresh follows each read of the mode. The next call repeats what has failed.
func (n *siteNotes) refresh(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := n.noteDemotion(ctx); err != nil {
		n.Logger.Debug("cannot note that the cluster is offline", "error", err)
	}
	if err := n.notePredecessors(ctx); err != nil {
		n.Logger.Debug("cannot note the cluster's predecessors", "error", err)
	}
	if err := n.noteRevocations(ctx); err != nil {
		n.Logger.Debug("cannot note the revoked certificates", "error", err)
	}
}

// noteRevocations stores the keys that any node has revoked. Notes are never removed, because a
// node that lacks a key may merely lack the file.
func (n *siteNotes) noteRevocations(ctx context.Context) error {
	if time.Since(n.revokedAt) < revocationsEvery {
		return nil
	}
	n.revokedAt = time.Now()
	reply, err := ops.Call(ctx, n.admin, adminpb.RevocationsClient.RevokedKeys,
		&adminpb.RevokedKeysRequest{})
	for _, key := range reply.GetKeys() {
		if err == nil && !n.revoked[string(key)] {
			err = n.Backup.WriteRevokedKey(ctx, key)
			n.revoked[string(key)] = err == nil
		}
	}
	return err
}

// notePredecessors stores the clusters that this one has replaced.
func (n *siteNotes) notePredecessors(ctx context.Context) error {
	all := n.modes.Record().GetPredecessors()
	for _, id := range all {
		if slices.Contains(n.predecessors, id) {
			continue
		}
		if err := n.Backup.WriteNote(ctx, format.Predecessor(id)); err != nil {
			return err
		}
	}
	n.predecessors = all
	return nil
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
