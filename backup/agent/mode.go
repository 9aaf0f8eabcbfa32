package agent

import (
	"context"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	modePollInterval = time.Second
	// promotionPolls is the number of reads of the mode for each listing of the target.
	promotionPolls = 5
)

// followMode reacts to the cluster's mode and to promotions. It closes checked after its first
// attempt, and returns only with an error.
func (t *tenure) followMode(ctx context.Context, checked chan<- struct{}) error {
	notes := siteNotes{tenure: t, revoked: map[string]bool{}}
	for poll := 0; ; poll++ {
		before := t.modes.Record().GetReinstated()
		_, err := t.modes.Read(ctx) // the renewal of the record reports a failure
		r := t.modes.Record()
		if err == nil && (poll%promotionPolls == 0 || r.GetReinstated() != before) {
			if err := t.checkPromotions(ctx); err != nil {
				return err
			}
		}
		// A planned promotion is waiting for the log to reach the version at which writes stopped.
		if r != nil && r.GetStandby() == nil {
			t.update(func() { t.wanted = max(t.wanted, hlc.Timestamp(r.GetVersion())) })
			t.wakeLog.Give()
		}
		notes.refresh(ctx)
		if poll == 0 {
			close(checked)
		}
		if err := ctxtime.Sleep(ctx, modePollInterval); err != nil {
			return err
		}
	}
}

// checkPromotions takes the cluster offline if its standby has taken over. If the cluster has been
// reopened since, it ends the timeline, whose readers stop at the promotion.
func (t *tenure) checkPromotions(ctx context.Context) error {
	all, signed, err := t.obeyPromotions(ctx)
	if err != nil {
		return nil // the uploads report a failing target
	}
	r, own, unsigned := t.modes.Record(), all[t.timeline], ""
	switch void := hlc.Timestamp(r.GetVoidPromotion()); {
	case r.GetStandby() != nil:
	case signed > void:
		limited, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		if own == 0 { // the standby lacks this timeline too
			_ = t.Backup.WritePromotion(limited, t.timeline, signed) // the next check repeats it
		}
	case r.GetDemoted():
	case own != 0 && own <= void:
		return &brokenError{reason: "the cluster was reopened after its standby had taken over"}
	default:
		for timeline, at := range all {
			if at > void {
				unsigned = max(unsigned, fmt.Sprintf("note-promoted-%v-%016x-* has an invalid MAC: repeat flotilla standby promote if a standby has taken over, or else delete that file", timeline, uint64(at)))
			}
		}
	}
	t.update(func() { t.unsigned = unsigned })
	return nil
}

// obeyPromotions takes the cluster offline if its standby has taken over. It needs no tenure, but a
// recent read of the mode. It returns the results of format.Backup.SignedPromotions.
func (a *agent) obeyPromotions(
	ctx context.Context,
) (all map[format.Timeline]hlc.Timestamp, signed hlc.Timestamp, err error) {
	limited, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	all, signed, err = a.Backup.SignedPromotions(limited)
	if r := a.modes.Record(); r.GetStandby() == nil && uint64(signed) > r.GetVoidPromotion() &&
		!canary.On(canary.AgentIgnoresPromotion) {
		if err := a.demote(ctx, signed); err != nil && ctx.Err() == nil {
			a.Logger.Error("cannot take the cluster offline, so keep its clients away", "error", err)
		}
	}
	return all, signed, err
}

// demote takes the cluster offline, and records the promotion that is the cause.
func (a *agent) demote(ctx context.Context, at hlc.Timestamp) error {
	if !a.modes.Record().GetDemoted() {
		a.Logger.Warn("a standby has taken over; taking this cluster offline", "version", uint64(at))
	}
	if err := a.modes.Demote(ctx); err != nil || a.modes.Record().GetSeenPromotion() >= uint64(at) {
		return err
	}
	return a.modes.Update(ctx, func(r *metapb.ModeRecord) { r.SeenPromotion = uint64(at) })
}
