package agent

import (
	"context"
	"fmt"
	"time"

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
	notes := siteNotes{tenure: t}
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
	limited, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	all, signed, err := t.Backup.SignedPromotions(limited)
	if err != nil {
		return nil // the uploads report a failing target
	}
	r, own, unsigned := t.modes.Record(), all[t.timeline], ""
	switch void := hlc.Timestamp(r.GetVoidPromotion()); {
	case r.GetStandby() != nil:
	case signed > void:
		if err := t.demote(ctx, signed); err != nil && ctx.Err() == nil {
			t.Logger.Error("cannot take the cluster offline, so keep its clients away", "error", err)
		}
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

// demote takes the cluster offline, and records the promotion that is the cause.
func (t *tenure) demote(ctx context.Context, at hlc.Timestamp) error {
	if !t.modes.Record().GetDemoted() {
		t.Logger.Warn("a standby has taken over; taking this cluster offline", "version", uint64(at))
	}
	if err := t.modes.Demote(ctx); err != nil || t.modes.Record().GetSeenPromotion() >= uint64(at) {
		return err
	}
	return t.modes.Update(ctx, func(r *metapb.ModeRecord) { r.SeenPromotion = uint64(at) })
}
