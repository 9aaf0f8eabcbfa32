package clocksync

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// anchorSlack is how inaccurate the saved Anchor may become before it is saved again.
const anchorSlack = 100 * time.Millisecond

// Anchor relates the cluster time to the machine's clocks, so that a restarted node can continue
// it. It changes only when a clock is set or the machine reboots. Times are in Unix milliseconds.
type Anchor struct {
	Boot     string `json:"boot"`      // identifies the machine's boot; empty if unknown
	BootedAt int64  `json:"booted_at"` // cluster time minus the time since boot
	Lead     int64  `json:"lead"`      // cluster time minus the system clock; 0 if they agree
	Stepped  int64  `json:"stepped"`   // target of the cluster's last step
	Skipped  int64  `json:"skipped"`   // total of the steps that moved expiries
	Slowed   int64  `json:"slowed"`    // when the cluster time last ran slow

	SkewedSince int64       `json:"skewed_since,omitempty"` // start of the present skew, or 0
	Doubts      hlc.Periods `json:"doubts,omitempty"`       // see doubt.go
	Tracked     bool        `json:"tracked,omitempty"`      // see migrate.go
}

// floor returns a time that the cluster has certainly reached: the time at which this node wrote
// its bound, plus the age of this process.
func (a *Agreement) floor() int64 {
	return a.recorded.Wall() + (a.clock.Monotonic() - a.began - BoundWindow).Milliseconds()
}

// estimate returns the cluster time according to this node's disk and clocks alone. measured is
// false if it relies on the system clock for the downtime.
func (a *Agreement) estimate() (wall int64, measured bool) {
	anchor, floor, system := a.anchor.Load(), a.floor(), a.clock.Real()
	// The bound can contradict the anchor: a release without anchors may have run since it was
	// saved.
	possible := func(wall int64) bool { return millis(floor-wall) <= MaxOffset }
	boot, uptime := a.clock.Boot()
	wall = anchor.BootedAt + uptime.Milliseconds()
	if boot != "" && boot == anchor.Boot && possible(wall) {
		return wall, true
	}
	// The reboot may or may not have undone the change of the system clock that caused the lead.
	for _, wall := range []int64{system + min(anchor.Lead, 0), system} {
		if possible(wall) {
			return wall, false
		}
	}
	return floor, false
}

// anchorAfter returns the anchor that is right once the clock has been shifted by offset.
func (a *Agreement) anchorAfter(offset time.Duration) Anchor {
	next := *a.anchor.Load()
	wall := a.clock.Wall() + offset.Milliseconds()
	boot, uptime := a.clock.Boot()
	if next.Boot = boot; boot != "" {
		next.BootedAt = wall - uptime.Milliseconds()
	}
	if next.Lead = wall - a.clock.Real(); millis(next.Lead).Abs() <= Tolerance {
		next.Lead = 0
	}
	return next
}

// SaveAnchor saves the anchor of a synchronized node if it has changed. Call it before the node
// serves, and then every CheckInterval.
func (a *Agreement) SaveAnchor() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	old, next := a.anchor.Load(), a.anchorAfter(0)
	drift := max(millis(next.BootedAt-old.BootedAt).Abs(), millis(next.Lead-old.Lead).Abs())
	if !a.Synchronized() || next.Boot == old.Boot && drift <= anchorSlack && !a.unsaved {
		return nil
	}
	if err := a.save(next); err != nil {
		return err
	}
	a.anchor.Store(&next)
	a.unsaved = false
	return nil
}
