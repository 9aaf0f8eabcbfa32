package sites

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Each procedure begins and ends with a primary that has a backup, and a standby that follows it.

func (r *run) promotion() promotion { return promotion{at: r.standby, backup: r.primary.Bucket()} }

func (r *run) drill() {
	r.did("a drill")
	p := r.promotion()
	p.drill = true
	r.promote(p)
	if r.sometimes(2, "an agent runs during a drill") {
		r.startAgent(r.standby)
	}
	r.put(r.standby, drillKey, "passed")
	r.pause(15 * time.Second)
	r.verifyNoDrillIn(r.standby.Bucket().Backup)
	r.mistakes()
	r.follow(true)
}

func (r *run) rebuildStandby() {
	r.did("the standby's site is rebuilt")
	r.rebuild()
	r.follow(false)
}

// rebuild replaces the standby's cluster. Its services must notice that, and end.
func (r *run) rebuild() {
	s := r.standby
	s.Rebuild()
	if s.agent != nil {
		_ = r.ended(s.agent)
	}
	if s.follower != nil {
		_ = r.ended(s.follower)
	}
}

// switchSites promotes the standby, and points the name at it. It returns the reader of the old
// primary's later writes.
func (r *run) switchSites(p promotion) *history.Tail {
	// An earlier attempt may have opened the cluster. Its agent then keeps running, so that a new
	// primary without an agent has no backup.
	if r.sometimes(3, "the standby's agent is stopped") && r.standby.hasAgent() &&
		r.standby.Mode().GetStandby() != nil {
		r.standby.agent.Kill()
	}
	version := r.promote(p)
	if p.from == nil {
		r.epoch++
	}
	if r.switches++; r.switches%2 == 0 {
		r.did("a failback")
	}
	r.primary, r.standby = r.standby, r.primary
	r.pointClients()
	return &history.Tail{
		Backup: r.standby.Bucket().Backup, At: version, PastPromotion: true,
		Timeline: format.Timeline(r.primary.Mode().GetPromoted().GetTimeline()),
	}
}

func (r *run) plannedSwitch() {
	r.did("a planned switch")
	p := r.promotion()
	p.from = r.primary
	held := r.takeLocks()
	losses := r.switchSites(p)
	r.verifyKept(held)
	if err := r.checkDemoted(); err != nil {
		r.fatalf(checkModes, "after a planned switch: %v", err)
	}
	if n, incomplete := r.listLosses(losses); n > 0 || incomplete != nil {
		r.fatalf(checkWrites, "a planned switch lost %d links; the list's state is %v", n, incomplete)
	}
	r.demoteToStandby()
}

// crash loses the primary's site for a while, sometimes in the middle of a planned switch.
func (r *run) crash() {
	r.did("the primary crashes")
	old, p := r.primary, r.promotion()
	r.pause(2 * time.Second)
	if r.sometimes(3, "a planned switch is under way") {
		_, _, _ = r.attempt(promotion{at: p.at, backup: p.backup, from: old}, 1+r.rng.IntN(100))
	}
	old.agent.Abort()
	old.Kill()
	old.agent.Kill()
	losses := r.switchSites(p)
	r.pause(5 * time.Second)
	old.Start()
	r.startAgent(old)
	r.takeBack(losses)
}

// partition promotes the standby while the primary is cut off from its backup, and keeps serving.
func (r *run) partition() {
	r.did("the primary is cut off")
	old, p := r.primary, r.promotion()
	r.w.Cut(old, r.w.Storage, r.standby)
	time.Sleep(between(r.rng, 3*time.Second, 8*time.Second))
	if r.sometimes(4, "the backup is unreachable too") {
		p.asIs, p.backup = true, nil
	}
	losses := r.switchSites(p)
	for _, i := range r.rng.Perm(len(r.hosts))[r.rng.IntN(2):] { // clients cross one by one
		r.pause(3 * time.Second)
		r.hosts[i].Disconnect()
	}
	if r.sometimes(3, "the clients lose the old primary") {
		r.w.Cut(old, r.w.Clients)
		r.pause(10 * time.Second)
	}
	if p.asIs { // stores the note
		p.backup = old.Bucket()
		r.promote(p)
	}
	r.verifyIncomplete(losses)
	r.w.Heal(old, r.w.Storage, r.primary, r.w.Clients)
	r.takeBack(losses)
}

// destroy loses the primary's site for good, and builds a new one.
func (r *run) destroy() {
	r.did("the primary is destroyed")
	r.pause(2 * time.Second)
	r.primary.agent.Kill()
	r.primary.Kill()
	losses := r.switchSites(r.promotion())
	r.unlisted[r.epoch-1] = earliestAck(losses.At)
	r.verifyIncomplete(losses)
	r.rebuild()
	r.protect()
	r.follow(false)
}

// earliestAck returns a time before the acknowledgement of any write above a version. Lease support
// lets versions run ahead of the wall clock.
func earliestAck(v hlc.Timestamp) time.Time { return time.UnixMilli(v.Wall()).Add(-time.Second) }

// takeBack lists the lost writes of an old primary that has returned, and makes it the standby.
func (r *run) takeBack(losses *history.Tail) {
	r.await(checkModes, "the old primary to go offline", r.checkDemoted)
	r.await(checkProgress, "the list of lost writes", func() error {
		_, incomplete := r.listLosses(losses)
		return incomplete
	})
	r.demoteToStandby()
}

func (r *run) checkDemoted() error {
	if m := r.standby.Mode(); !m.GetDemoted() || m.Unfinished() {
		return fmt.Errorf("the old primary's mode is %v", m)
	}
	ctx, cancel := context.WithTimeout(r.ctx, callTimeout)
	defer cancel()
	if _, err := r.standby.Client().Get(ctx, []byte(headKey)); err == nil {
		return errors.New("the old primary serves reads")
	}
	return nil
}

func (r *run) demoteToStandby() {
	r.mistakes()
	if !r.primary.hasAgent() {
		r.overwrite("a failback begins before the new primary has a backup", r.standby, r.primary)
	}
	r.protect()
	r.follow(true)
}
