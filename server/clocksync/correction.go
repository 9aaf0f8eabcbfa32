package clocksync

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Slowing down. Each node holds its clock back by 1/slowdown of the elapsed time, which only delays
// expiries. It does so only while all polled peers answer and none is more than maxSlowLag ahead.
// No node is thus left ahead of the others and locked out, even one that is cut off or runs release
// 0.3.0.
//
// Stepping forward by d. "flotilla clock sync" proceeds in this order:
//
//  1. Every node pauses writes with a TTL (Pause).
//  2. The command adds d to the expiry of every key.
//  3. Every node confirms that its pause has not ended in between (Renew). A pause is kept only in
//     memory, so a restart ends it.
//  4. One node steps (Step). Its votes then carry a higher Anchor.Stepped, which outranks any
//     majority, so the others follow even if the command dies. Each ends its pause as it does.
//
// Every expiry was therefore either moved by d or computed from the new time. An interruption
// before the step leaves some keys with a later expiry, and none with an earlier one.
const (
	// slowdown keeps the rate of the cluster time within the 2.5% that is allowed for any clock.
	slowdown   = 50
	maxSlowLag = Tolerance / 4
	// defaultSlowAfter gives a wrong change of the system clocks time to be reverted, which would
	// leave a slowed cluster behind.
	defaultSlowAfter = 5 * time.Minute
	// pauseTimeout ends the pause of a command that has died.
	pauseTimeout = 15 * time.Second
)

// ErrPauseEnded means that a node may have accepted writes with a TTL since Pause.
var ErrPauseEnded = errors.New("the pause of writes with a TTL has ended, because of a restart, a timeout or a second command")

type pause struct {
	id    uint64
	until time.Duration // on the monotonic clock
}

// Skew returns the cluster time minus the time of most system clocks, or 0 if they agree.
func (a *Agreement) Skew() time.Duration { return time.Duration(a.skew.Load()) }

// Corrected returns the cluster time of the last correction in milliseconds, or 0. Earlier
// timestamps may differ from the time of day at which they were issued.
func (a *Agreement) Corrected() int64 {
	anchor := a.anchor.Load()
	return max(anchor.Stepped, anchor.Slowed)
}

// SkewProblem describes the skew and its remedy, or returns "".
func (a *Agreement) SkewProblem() string {
	switch skew := a.Skew().Round(time.Second); {
	case skew < 0:
		return fmt.Sprintf(`runs on a cluster time that is %v behind the system clocks: if they are right, run "flotilla clock sync"; otherwise correct them`, -skew)
	case skew > 0:
		return fmt.Sprintf("runs on a cluster time that is %v ahead of the system clocks and cannot go back: if they are wrong, correct them; otherwise keep all nodes running and upgraded, and it slows down to meet them in about %v",
			skew, a.SlowAfter+min(skew, maxForecast)*slowdown)
	}
	return ""
}

// maxForecast keeps the duration of a slowdown from overflowing.
const maxForecast = 5 * 365 * 24 * time.Hour

// measureSkew updates Skew. The clock has been shifted by moved since the votes were taken.
func (a *Agreement) measureSkew(votes []Vote, moved time.Duration) {
	clocks := []Vote{{Offset: millis(a.clock.Real() - a.clock.Wall())}}
	for _, v := range votes {
		if v.Detailed {
			clocks = append(clocks, Vote{Offset: v.System - moved})
		}
	}
	differing := filter(clocks, func(v Vote) bool { return v.Offset.Abs() > Tolerance })
	offset, _ := largestGroup(differing)
	if len(differing)*2 <= len(clocks) {
		offset = 0
	}
	if a.Skew() <= 0 {
		a.aheadSince = a.clock.Monotonic()
	}
	a.skew.Store(int64(-offset))
}

// slowDown holds back a clock that is ahead of the system clocks.
func (a *Agreement) slowDown(votes []Vote, nodes int) {
	now := a.clock.Monotonic()
	passed := min(now-a.lastUpdate, 2*CheckInterval)
	a.lastUpdate = now
	lagging := func(v Vote) bool { return !v.Detailed || !v.Synchronized || v.Offset > maxSlowLag }
	// Once the skew is gone, the last nodes still have to get close enough to slew.
	step := a.clock.Step()
	finishing := a.Skew() == 0 && a.slowed != 0 && step < 0 && step > -Tolerance-2*maxSlowLag
	due := a.Skew() > 0 && now-a.aheadSince >= a.SlowAfter
	if (due || finishing) && len(votes) == nodes-1 && !slices.ContainsFunc(votes, lagging) {
		a.clock.Adopt(-passed / slowdown)
		a.slowed = a.clock.Wall()
		a.RequestPoll()
	}
}

// Paused reports whether writes with a TTL must wait for a step.
func (a *Agreement) Paused() bool {
	p := a.pause.Load()
	return p != nil && a.clock.Monotonic() < p.until
}

// Pause pauses writes with a TTL, and replaces any earlier pause.
func (a *Agreement) Pause(id uint64) {
	a.pause.Store(&pause{id, a.clock.Monotonic() + pauseTimeout})
}

// Renew extends a pause, or returns ErrPauseEnded.
func (a *Agreement) Renew(id uint64) error {
	p := a.pause.Load()
	if p == nil || p.id != id ||
		!a.pause.CompareAndSwap(p, &pause{id, a.clock.Monotonic() + pauseTimeout}) {
		return ErrPauseEnded
	}
	if a.clock.Monotonic() >= p.until { // checked last, so that the two pauses overlap
		a.Cancel(id)
		return ErrPauseEnded
	}
	return nil
}

// Cancel ends a pause.
func (a *Agreement) Cancel(id uint64) {
	if p := a.pause.Load(); p != nil && p.id == id {
		a.pause.CompareAndSwap(p, nil)
	}
}

// Step moves the cluster time forward by d, to the system clocks. REQUIRES: all other nodes have
// just renewed the pause.
func (a *Agreement) Step(id uint64, d time.Duration) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if err := a.Renew(id); err != nil {
		return err
	}
	if skew := a.Skew(); skew >= 0 || (d+skew).Abs() > Tolerance {
		return fmt.Errorf("the system clocks are not %v ahead of the cluster time", d)
	}
	return a.stepBy(d, a.clock.Wall()+d.Milliseconds(), a.anchor.Load().Skipped+d.Milliseconds())
}

// stepBy carries out the step with the given target. The anchor is saved first: a node that
// restarted with only the new bound would be outvoted and locked out.
func (a *Agreement) stepBy(offset time.Duration, target, skipped int64) error {
	next := a.anchorAfter(offset)
	next.Stepped, next.Skipped = target, skipped
	if err := a.save(next); err != nil {
		return err
	}
	a.shift(offset, "the cluster time was stepped")
	a.anchor.Store(&next)
	a.skew.Store(0)
	a.pause.Store(nil)
	return nil
}

// Recover sets the time of a node whose missing peers have been declared lost, so that it writes
// above their versions. known is a timestamp that they have issued, or 0.
func (a *Agreement) Recover(known hlc.Timestamp) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.Synchronized() {
		wall, measured := a.estimate()
		if !measured { // the later of the two guesses, because versions must not repeat
			wall = max(wall, a.clock.Real()+a.anchor.Load().Lead)
		}
		a.adopt(max(0, millis(wall-a.clock.Wall())), "the other nodes are lost")
		a.synchronized.Store(true)
	}
	behind := millis(known.Wall() - a.clock.Wall())
	if behind <= MaxOffset {
		return nil
	}
	// The cluster time had already passed known, so this node's clock has missed elapsed time.
	return a.stepBy(behind+MaxAhead, known.Wall()+MaxAhead.Milliseconds(), a.anchor.Load().Skipped)
}
