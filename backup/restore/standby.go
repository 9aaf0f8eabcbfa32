package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A standby is a full restore that keeps following the backup. Its process holds the cluster
// offline, and keeps its progress in the mode's record. The restore's marker stays until the
// promotion, which keeps the cluster's own backups waiting.
//
// # Why the cluster equals the backup whenever applied equals target
//
// The process records a batch's end as the target, writes each key's newest row, and then records
// that end as applied. Rows hold whole values, so a batch from applied to any end at or above the
// target repairs an interrupted one. Every successor, and the process itself after any failure,
// first takes a new epoch, so no write of the interrupted batch can arrive later.

const (
	standbyRenewEvery = 2 * time.Second
	// standbyGone is how long a process must be silent before a spare one takes over.
	standbyGone = 3*standbyRenewEvery + time.Second
)

// errPromoted ends a process whose cluster has been promoted.
var errPromoted = errors.New("the standby has been promoted")

// standby is the work of one process on a standby cluster.
type standby struct {
	*cluster
	backup *format.Backup
	o      Options // of the first copy
	log    *slog.Logger

	needsEmpty    bool
	held          bool // this process has held the cluster
	tail          history.Tail
	scale         timeScale
	revoked       revocations
	scaleRead     time.Time
	acceptedValue int // a size that is within the nodes' limit
}

// RunStandby makes the cluster of c follow a backup, until ctx ends or the cluster is promoted.
// With Options.Replace, it first overwrites whatever the cluster has.
func RunStandby(
	ctx context.Context, c *client.Client, b *format.Backup, o Options, log *slog.Logger,
) error {
	s := &standby{cluster: newCluster(c, o.Timeout), backup: b, o: o, log: log}
	defer ops.ExceedQuotas(c)() // the check of the largest value precedes the epoch
	for {
		err := s.serve(ctx)
		switch {
		case errors.Is(err, errPromoted):
			log.Info("the cluster has been promoted, so this process ends")
			return nil
		case ctx.Err() != nil:
			s.release(ctx, nil)
			return nil
		case errors.Is(err, client.ErrDenied): // until an administrator grants the permission
		case !s.held && !errors.Is(err, mode.ErrSuperseded):
			return err
		case s.superseded(ctx):
			continue
		case errors.Is(err, client.ErrClusterReplaced):
			return fmt.Errorf("%w; to make the new cluster a standby, start this command again", err)
		case history.Ended(err), ops.Final(err, client.ErrTooLarge, client.ErrConflict):
			if errors.Is(err, history.ErrPromoted) {
				err = explainRival(err)
			} else if history.Ended(err) {
				err = fmt.Errorf("%w; bring back any missing files, continue with flotilla standby run --replace, or open the cluster with flotilla standby promote --as-is", err)
			}
			s.release(ctx, err)
			return err
		}
		log.Warn("cannot follow the backup; retrying", "error", err)
		_ = s.update(ctx, func(r *metapb.StandbyRecord) { r.Error = meta.OneLine(err.Error()) })
		_ = ctxtime.Sleep(ctx, time.Second) // serve notices the end of ctx
	}
}

// superseded reports whether another process has changed the mode since this one last saw it.
func (s *standby) superseded(ctx context.Context) bool {
	epoch := s.mode.Record().GetWanted().GetEpoch()
	_, err := s.mode.Read(ctx)
	return err == nil && s.mode.Record().GetWanted().GetEpoch() != epoch
}

func (s *standby) progress() *metapb.StandbyRecord { return s.mode.Record().GetStandby() }

func (s *standby) update(ctx context.Context, edit func(*metapb.StandbyRecord)) error {
	if !s.mode.Owns() || s.progress() == nil {
		return mode.ErrSuperseded
	}
	return s.mode.Update(ctx, func(r *metapb.ModeRecord) { edit(r.Standby) })
}

// release gives up the record, so that the next process need not wait, and stores why.
func (s *standby) release(ctx context.Context, failure error) {
	timeout := ops.Extend(s.Client, record.StopTimeout)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()
	if s.mode.Owns() && s.progress() != nil {
		_ = s.mode.Release(ctx, func(r *metapb.ModeRecord) {
			if failure != nil {
				r.Standby.Stopped, r.Standby.Error = true, meta.OneLine(failure.Error())
			}
		})
	}
}

// serve takes over the cluster, and follows the backup until anything fails.
func (s *standby) serve(ctx context.Context) error {
	if err := s.awaitTurn(ctx); err != nil {
		return err
	}
	return s.renewing(ctx, func(ctx context.Context) (err error) {
		if s.o.Replace || s.progress().GetApplied() == 0 {
			err = s.copyAll(ctx)
		} else {
			err = s.takeOver(ctx, nil)
		}
		if s.resume(true); err == nil {
			s.log.Info("following the backup", "from", FormatTime(s.tail.At))
		}
		for err == nil {
			if err = s.catchUp(ctx, hlc.MaxTimestamp); err == nil {
				err = ctxtime.Sleep(ctx, history.PollInterval)
			}
		}
		return err
	})
}

// awaitTurn waits until no other process works on the standby. A new copy does not wait.
func (s *standby) awaitTurn(ctx context.Context) error {
	for waiting := false; ; waiting = true {
		status, err := s.mode.Read(ctx)
		r := status.GetRecord()
		switch {
		case err != nil && waiting && ops.Transient(err) && ctx.Err() == nil:
		case waiting && errors.Is(err, client.ErrDenied): // starting over would miss a promotion
			s.log.Warn("cannot read the standby's state; retrying", "error", err)
			_ = ctxtime.Sleep(ctx, time.Second) // the next pause notices the end of ctx
		case err != nil:
			return err
		case r.GetStandby() == nil && (waiting || s.held):
			return errPromoted
		case r.GetStandby() == nil:
			return nil
		case r.Standby.Backup != s.backup.ID() && !s.o.Replace:
			return fmt.Errorf("%w, or add --replace to follow this one", s.checkBackup())
		case !r.Standby.Committed && (s.o.Replace || s.mode.Owns() || r.Header.Owner == "" ||
			status.SilentMillis >= standbyGone.Milliseconds()):
			return nil
		case !waiting:
			s.log.Info("waiting for another process or a promotion", "owner", r.Header.Owner)
		}
		if err := ctxtime.Sleep(ctx, pollInterval); err != nil {
			return err
		}
	}
}

func (s *standby) checkBackup() error {
	if p := s.progress(); p.GetBackup() != s.backup.ID() {
		return ops.Errorf(client.ErrConflict, "the cluster is a standby of another backup, in %s: check --backup and --endpoints", p.GetLocation())
	}
	return nil
}

// renewing runs work, and meanwhile shows that this process is alive, once it owns the record.
func (s *standby) renewing(ctx context.Context, work func(context.Context) error) error {
	return record.RenewDuring(ctx, standbyRenewEvery, s.renew, work)
}

// renew fails only if no later renewal can succeed. An idle standby sends no other requests.
func (s *standby) renew(ctx context.Context) error {
	if !s.mode.Owns() || s.progress() == nil || s.mode.Record().Unfinished() {
		return nil
	}
	var now hlc.Timestamp
	if s.writing.TryAcquire(1) { // keeps the snapshot of an idle standby readable
		defer s.writing.Release(1)
		now, _ = s.now(ctx)
	}
	err := s.update(ctx, func(r *metapb.StandbyRecord) {
		if r.Applied == r.Target {
			r.Snapshot = max(r.Snapshot, uint64(now))
		}
	})
	if ops.Final(err, mode.ErrSuperseded) {
		return err
	}
	return nil
}

// takeOver fences all earlier writers. If fresh is not nil, it replaces the standby's progress.
func (s *standby) takeOver(ctx context.Context, fresh *metapb.StandbyRecord) error {
	err := s.mode.Set(ctx, mode.Offline, metapb.ReasonStandby, func(r *metapb.ModeRecord) {
		r.Standby, r.BeforeRestore, r.Demoted = cmp.Or(fresh, r.Standby), nil, false
		r.Standby.SkipAccess = r.Standby.SkipAccess || s.o.SkipAccess
		s.notePrimary(r)
	})
	if s.mode.Owns() {
		s.held, s.o.Replace = true, false // the record now says whether a copy is needed
		s.mode.Hold()
	}
	return err
}

// resume positions the tail at the recorded progress.
func (s *standby) resume(polls bool) {
	p := s.progress()
	s.tail = history.Tail{
		Backup: s.backup, Timeline: format.Timeline(p.GetTimeline()), Polls: polls,
		At: hlc.Timestamp(p.GetApplied()), AtLeast: hlc.Timestamp(p.GetTarget()),
		Options: history.Options{TempDir: s.o.TempDir},
	}
}

// catchUp applies batches until the log ends, or has reached a version.
func (s *standby) catchUp(ctx context.Context, until hlc.Timestamp) error {
	for s.tail.At < until {
		chunk, err := s.tail.Next(ctx, nil)
		if chunk == nil {
			return err
		}
		if err := errors.Join(s.applyBatch(ctx, chunk), chunk.Close()); err != nil {
			return err
		}
		s.tail.At = chunk.End
	}
	return nil
}
