package ranges

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// ClusterTime relates the cluster time to the time of day; see package clocksync.
type ClusterTime interface {
	// Skew returns the cluster time minus the time of day, or 0 if they agree.
	Skew() time.Duration
	// Paused reports whether the cluster time is about to step forward.
	Paused() bool
}

var errStepPending = errors.New(`writes with a TTL are paused until "flotilla clock advance" or "flotilla clock sync" has finished`)

// awaitsStep reports whether the write has a TTL that a pending step would shorten. A write checks
// both before and after it takes its timestamp, which is therefore from before the pause or from
// after the step.
func (w *write) awaitsStep() bool {
	t := w.r.table.cfg.ClusterTime
	return t != nil && t.Paused() && slices.ContainsFunc(w.ops, func(o op) bool {
		return o.lifetime.IsTTL()
	})
}

func (o *op) hasFixedExpiry() bool {
	return o.lifetime != 0 && o.lifetime == kv.Until(o.lifetime.Expiry(0))
}

// checkClusterTime refuses a write whose expiries the cluster time cannot honor.
//
// A TTL is right at any skew. A fixed expiry is usually a time of day, but may have been read from
// the cluster, so it is converted only if that makes it later. One that the key already has is in
// cluster time.
func (w *write) checkClusterTime() *kv.Response {
	t := w.r.table.cfg.ClusterTime
	if t == nil {
		return nil
	}
	if w.awaitsStep() {
		return clockError(errStepPending)
	}
	skew := t.Skew()
	if skew == 0 || w.expiry.converted {
		return nil
	}
	w.expiry.converted = true
	for i := range w.ops {
		o := &w.ops[i]
		switch expiry := o.lifetime.Expiry(0); {
		case !o.hasFixedExpiry() || expiry == o.newest.Expiry:
		case skew > 0:
			o.lifetime = kv.Until(min(expiry+skew.Milliseconds(), kv.MaxExpiry))
		case skew < -hlc.SmallSkew && !t.Paused():
			return invalid(fmt.Sprintf(`the key would expire late, because the cluster time is %v behind the system clocks: use a TTL instead of a fixed time, or run "flotilla clock advance" or "flotilla clock sync", as "flotilla health" explains`, -skew.Round(time.Second)))
		}
	}
	return nil
}
