package clocksync

// migrate completes an anchor that release 0.4.0 saved, without the start of a skew or the times in
// doubt. It assumes the earliest possible start. If a skew counted from the upgrade, "flotilla
// clock advance" would cut short the TTLs set before it.
func (a *Anchor) migrate() {
	a.Doubts = a.Doubts.Covering(max(a.Stepped, a.Slowed))
	if !a.Tracked && a.Lead != 0 {
		a.SkewedSince = a.Stepped + 1 // the first poll clears it if only this clock is wrong
	}
	a.Tracked = true
}
