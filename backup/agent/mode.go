package agent

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const (
	modePollInterval = time.Second
	// promotionPolls is the number of reads of the mode for each listing of the target.
	promotionPolls = 5
)

// followMode reacts to the cluster's mode and to promotions. It closes checked after its first
// attempt, and returns only with an error.
func (t *tenure) followMode(ctx context.Context, checked chan<- struct{}) error {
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
	all, _ := t.Backup.Promotions(limited) // the uploads report a failing target
	r := t.modes.Record()
	if r.GetStandby() != nil || r.GetDemoted() && !r.Unfinished() {
		return nil
	}
	for _, at := range all {
		if uint64(at) <= r.GetReinstated() {
			continue
		}
		t.Logger.Warn("a standby has taken over; taking this cluster offline", "version", uint64(at))
		if err := t.modes.Demote(ctx); err != nil && ctx.Err() == nil {
			t.Logger.Error("cannot take the cluster offline, so keep its clients away", "error", err)
		}
		return nil
	}
	if all[t.timeline] != 0 {
		return &brokenError{reason: "the cluster was reopened after its standby had taken over"}
	}
	return nil
}
