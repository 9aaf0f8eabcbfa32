package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const (
	// inspectEvery is the longest time between two looks at the target's base backups.
	inspectEvery = time.Minute
	// A base backup is due early once the log outgrows what the last one uploaded, which bounds the
	// time of a restore. The minimums keep a small, busy cluster from taking one all the time.
	minLogBytes = 256 << 20
	minBaseGap  = 10 * time.Minute
	// pruneEvery limits how often the whole backup is listed.
	pruneEvery = time.Hour
	// auditPerObject is the time between two searches for missing objects, for each one listed.
	// That is a request every five seconds, or four minutes for a day of continuous writes.
	auditPerObject = 5 * time.Millisecond
	// restartEvery limits the new timelines after failed verifications. Each uploads all data.
	restartEvery = time.Hour
	// verifyRest is how many times as long as it has worked a paced verification pauses. A limit in
	// bytes could be below the rate at which the log grows, and would then never finish.
	verifyRest = 3
)

// maintainer takes, verifies and prunes the base backups of a tenure.
type maintainer struct {
	*tenure
	newest   history.Base // To is 0 if the timeline has none
	uploaded int64        // by newest
	pruneDue bool
	prunedAt time.Time

	auditAt time.Time // when the next audit is due
	noted   bool      // the target has the retention

	scrubber    scrubber
	scrubBudget int64 // for each audit
}

// maintain returns nil when a single run is complete, and otherwise only with an error.
func (t *tenure) maintain(ctx context.Context) error {
	if err := t.await(ctx, func() bool { return t.resolved != 0 }); err != nil {
		return err
	}
	m, verified := &maintainer{tenure: t, pruneDue: true}, read(t, &t.verified)
	m.scrubber.next = uint64(read(t, &t.resolved).Wall()) // each run starts elsewhere
	if !t.once() {
		m.scrubBudget = scrubPerAudit
	}
	for {
		err := t.retry(ctx, "maintain the base backups", longPause, t.reportBase,
			func() error { return t.reclaim(ctx, m.step(ctx), 0) })
		if err == nil {
			err = m.prune(ctx)
		}
		if err != nil {
			return err
		}
		if t.once() {
			if err := t.flushPresent(ctx); err != nil {
				return err
			}
			if read(t, &t.verified) == verified { // otherwise this run has just read everything
				m.scrubBudget = scrubPerRun
			}
			return t.retry(ctx, "check the backup", longPause, t.reportBase,
				func() error { return m.audit(ctx) })
		}
		left := t.BaseInterval - between(m.newest.To, read(t, &t.resolved))
		if err := ctxtime.Sleep(ctx, min(max(left, logTick), inspectEvery)); err != nil {
			return err
		}
	}
}

// step leaves the timeline with a recent and verified base backup.
func (m *maintainer) step(ctx context.Context) error {
	if err := m.inspect(ctx); err != nil {
		return err
	}
	if !time.Now().Before(m.auditAt) {
		if err := m.audit(ctx); err != nil {
			return err
		}
	}
	if !m.noted {
		if err := m.noteRetention(ctx); err != nil {
			return err
		}
		m.noted = true
	}
	if m.baseDue() {
		var previous []format.Part
		if m.newest.Verified != 0 { // otherwise its parts could be damaged
			var err error
			if previous, err = m.Backup.ReadManifest(ctx, m.newest.Object); err != nil {
				return m.unsound(ctx, err)
			}
		}
		base, err := m.takeBase(ctx, previous)
		if err != nil {
			return err
		}
		m.update(func() { m.base = base.To })
		m.wakeRenew.Give()
		m.deleteDrafts(ctx)
		if err := m.inspect(ctx); err != nil {
			return err
		}
	}
	if m.newest.Verified == 0 {
		if err := m.verify(ctx); err != nil {
			return m.unsound(ctx, err)
		}
	}
	m.update(func() {
		if m.verified != m.newest.To || m.problem != "" {
			m.wakeRenew.Give()
		}
		m.verified, m.problem = m.newest.To, ""
	})
	return nil
}

// inspect finds the newest base backup, and notices a target that was emptied or replaced.
func (m *maintainer) inspect(ctx context.Context) error {
	err := m.checkTarget(ctx)
	if errors.Is(err, errTargetLost) {
		// Stop writing there. Once the target is back, acquire checks whether the log is whole.
		m.Logger.Warn("pausing the backup", "error", err)
		m.update(func() { m.problem = err.Error() })
		return fmt.Errorf("%w, or the target: %w", errConflict, err)
	} else if err != nil {
		return err
	}
	bases, err := history.LoadBases(ctx, m.Backup, m.timeline)
	if err != nil {
		return err
	}
	var newest history.Base
	if len(bases) > 0 {
		newest = bases[len(bases)-1]
	}
	if newest.Missing || newest.To < read(m.tenure, &m.base) {
		return m.unsound(ctx, fmt.Errorf("%w: its newest base backup is missing", format.ErrDamaged))
	}
	if newest.Name != m.newest.Name {
		if err := m.measure(ctx, newest.Object); err != nil {
			return m.unsound(ctx, err)
		}
	}
	m.newest = newest
	return nil
}

// audit checks that a restore would reach the checkpoint, which keeps advancing even if objects are
// missing or damaged, or another history takes precedence.
func (m *maintainer) audit(ctx context.Context) error {
	if err := m.checkWriters(ctx); err != nil {
		return err
	}
	pause := inspectEvery
	if m.newest.To != 0 {
		// Every file up to the checkpoint was stored before the listing begins.
		checkpoint := read(m.tenure, &m.checkpoint)
		unread, listed, err := history.CheckPresent(ctx, m.Backup, m.newest.Object, checkpoint)
		if err == nil {
			err = m.scrubber.scrub(ctx, m.Backup, unread, m.scrubBudget)
		}
		if err != nil {
			return m.unsound(ctx, err)
		}
		pause = max(pause, time.Duration(listed)*auditPerObject)
	}
	m.auditAt = time.Now().Add(pause)
	return nil
}

// measure finds the sizes on which the next base backup's schedule depends.
func (m *maintainer) measure(ctx context.Context, base format.Object) error {
	parts, err := m.Backup.ReadManifest(ctx, base)
	if err != nil {
		return err
	}
	logs, err := m.Backup.Logs(ctx, m.timeline, base.From)
	if err != nil {
		return err
	}
	var size int64
	for _, file := range logs {
		size += m.storedBytes(ctx, file)
	}
	m.uploaded, _ = sizes(base, parts)
	m.update(func() { m.base, m.logBytes = base.To, size })
	return nil
}

// baseDue lets a scheduled run take a base backup early, if the next run would be later still.
func (m *maintainer) baseDue() bool {
	return m.newest.To == 0 || baseDue(m.BaseInterval-m.schedule/2, m.newest.To,
		read(m.tenure, &m.resolved), m.uploaded, read(m.tenure, &m.logBytes))
}

func baseDue(interval time.Duration, last, now hlc.Timestamp, uploaded, logged int64) bool {
	age := between(last, now)
	return age >= interval || age >= minBaseGap && logged >= max(uploaded, minLogBytes)
}

func (m *maintainer) verify(ctx context.Context) error {
	began := time.Now()
	opts, rested := history.Options{}, began
	if m.Rate > 0 {
		opts.Progress = func(_, _ int64) {
			// The next read fails if ctx has ended.
			_ = ctxtime.Sleep(ctx, verifyRest*time.Since(rested))
			rested = time.Now()
		}
	}
	if err := history.VerifyBase(ctx, m.Backup, m.newest.Object, opts); err != nil {
		return fmt.Errorf("verify the newest: %w", err)
	}
	m.pruneDue = true
	m.Logger.Info("the base backup is verified", "at", timeOf(m.newest.To),
		"took", time.Since(began).Round(time.Millisecond))
	return nil
}

// unsound converts an error that shows the timeline to be damaged or wrong, and returns any other
// unchanged. A new timeline depends on none of its objects. The old one is left for flotilla backup
// verify, and for restores of the moments that are intact.
func (m *maintainer) unsound(ctx context.Context, err error) error {
	if _, mismatch := errors.AsType[*history.MismatchError](err); !mismatch &&
		!errors.Is(err, format.ErrDamaged) {
		return err
	}
	m.Logger.Error("the backup failed a check; run flotilla backup verify", "error", err)
	m.update(func() { m.problem = err.Error() })
	m.wakeRenew.Give()
	if wait := restartEvery - time.Since(m.restartedAt); wait > 0 {
		if m.once() {
			return gaveUpError{err}
		}
		if err := ctxtime.Sleep(ctx, wait); err != nil {
			return err
		}
	}
	m.restartedAt = time.Now()
	return &brokenError{reason: err.Error(), unsound: true}
}

// prune applies the retention policy after a base backup has been verified. A failure must not hold
// up later base backups, so it is only reported, and the next attempt follows after pruneEvery.
func (m *maintainer) prune(ctx context.Context) error {
	if !m.pruneDue || time.Since(m.prunedAt) < pruneEvery || read(m.tenure, &m.rival) != "" ||
		!m.pruning.TryLock() {
		return nil
	}
	m.prunedAt = time.Now()
	pruned, err := history.Prune(ctx, m.Backup, m.Retention)
	m.pruning.Unlock()
	if err = m.reclaim(ctx, err, 0); err != nil {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if err = m.unsound(ctx, fmt.Errorf("cannot prune: %w", err)); m.final(err) || m.once() {
			return err
		}
		m.Logger.Warn("pruning failed; retrying later", "error", err, "in", pruneEvery)
	}
	m.pruneDue = err != nil
	m.reporter(&m.pruneError)(err)
	m.logPruned(pruned)
	return nil
}
