package server

import (
	"context"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/server/internal/alarm"
	"github.com/flotilla-kv/flotilla/store"
)

const (
	diskErrorAlarm = "disk_error"
	// firstRecheck is the delay before the node first checks whether a disk error has cleared.
	firstRecheck = 10 * time.Second
	// recheckRest is the minimum pause between checks, as a multiple of the last check's duration.
	// The pause limits I/O, because a check may read whole tables from a failing disk.
	recheckRest = 50

	// maxHoldDown is the maximum hold-down time (see holdDown). The hold-down time is reset if the
	// condition does not recur within relapseWithin.
	maxHoldDown   = 10 * time.Minute
	relapseWithin = time.Hour
)

// holdDown dampens a flapping alarm, which would otherwise move leaders back and forth. Each time
// the condition recurs, the alarm stays raised twice as long.
type holdDown struct {
	hold  time.Duration
	ended time.Time
}

// begin starts an alarm whose hold-down time is at least base.
func (h *holdDown) begin(now time.Time, base time.Duration) {
	if h.ended.IsZero() || now.Sub(h.ended) > relapseWithin {
		h.hold = base
		return
	}
	h.hold = min(2*h.hold, maxHoldDown)
}

// reportDiskErrors keeps an alarm raised while the store has corrupt or unreadable files.
func (n *node) reportDiskErrors(ctx context.Context) error {
	var damper holdDown
	recheck := time.NewTimer(firstRecheck)
	recheck.Stop()
	defer recheck.Stop()
	for {
		// Update the alarm first, because SaveFaults may block on the failing disk.
		if faults := n.store.Faults(); len(faults) == 0 {
			if n.s.alarms.Clear(diskErrorAlarm) {
				damper.ended = time.Now()
				recheck.Stop()
			}
		} else if n.s.alarms.Raise(diskErrorAlarm, alarmForFaults(faults)) {
			damper.begin(time.Now(), firstRecheck)
			recheck.Reset(damper.hold)
		}
		if err := n.store.SaveFaults(); err != nil {
			n.cfg.Logger.Warn("cannot persist the list of disk errors", "error", err)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-n.store.FaultsChanged():
		case <-recheck.C:
			began := time.Now()
			n.store.RecheckFaults()
			recheck.Reset(max(damper.hold, min(recheckRest*time.Since(began), maxHoldDown)))
		}
	}
}

func alarmForFaults(faults []store.Fault) alarm.Alarm {
	cause := faults[0].Cause
	if len(faults) > 1 {
		cause += fmt.Sprintf(", and %d more errors (see the node's log)", len(faults)-1)
	}
	return alarm.Alarm{
		Text:     fmt.Sprintf("has a disk error and is transferring its leaders away: %s: %s", cause, faults[0].Remedy),
		Severity: alarm.Problem, ShedLeaders: true,
	}
}
