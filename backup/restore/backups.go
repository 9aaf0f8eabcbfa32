package restore

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// agentGone is how long a backup's record must go without a renewal before its agent counts as
	// stopped.
	agentGone = 3 * record.RenewEvery
	// maxBackupWait is the longest wait for a running backup to reach the present.
	maxBackupWait = time.Minute
)

func agentRuns(b *record.Backup) bool { return b.Owner != "" && b.Silence < agentGone }

// isHeld reports whether the cluster keeps the history since a backup's checkpoint. The lag
// alone cannot tell: it stays 0 while timestamps are ahead of the clock, as after a restart.
func isHeld(b *record.Backup) bool {
	return b.Hold != record.NoHold && b.Lag < cmp.Or(b.Hold, record.MaxHold)
}

// findUndo chooses the timestamp and the backup with which a later restore can return. Before a
// full restore, it also makes sure that the cluster's backups need none of its history.
func (r *run) findUndo(ctx context.Context) (err error) {
	state, wanted := &r.marker.state, r.o.Replace && !r.result.Resumed
	var covering *record.Backup
	if wanted {
		if covering, err = r.coveringBackup(ctx); err != nil {
			return err
		}
	}
	if covering != nil {
		span := r.o.Destination().span()
		limited, cancel := context.WithTimeout(ctx, max(r.cluster.Timeout, defaultTimeout))
		defer cancel()
		if state.Undo, err = bulk.Now(limited, r.cluster.Raw(), span.Start, span.End); err != nil {
			return err
		}
		state.UndoTarget = covering.Target
	}
	if r.o.Everything() {
		if err := r.awaitBackups(ctx); err != nil {
			return err
		}
		// This comes second, because an agent may stop during the wait.
		current, err := r.checkStoppedBackups(ctx)
		if err != nil {
			return err
		}
		if wanted && current != nil && (covering == nil || covering.Name == current.Name) {
			state.Undo, state.UndoTarget = current.Checkpoint, current.Target
		}
	}
	r.result.Undo, r.result.UndoTarget = state.Undo, state.UndoTarget
	return nil
}

// coveringBackup returns a backup of the cluster that will cover the state before the restore, or
// nil. A stopped agent can still catch up, unless the restore discards the history that it needs.
// The source is preferred, because the user has its key.
func (r *run) coveringBackup(ctx context.Context) (found *record.Backup, err error) {
	all, err := retry(ctx, r.cluster, r.cluster.records.Backups)
	for _, b := range all {
		covers := b.Base != 0 && (agentRuns(&b) || isHeld(&b) && !r.o.Everything())
		if covers && (found == nil || b.Name == r.sourceID) {
			found = &b
		}
	}
	return found, err
}

// checkStoppedBackups returns an error if a full restore would discard writes that the cluster
// keeps for a backup without an agent. Otherwise it returns such a backup that has all writes, or
// nil.
//
// A resumed restore has passed this check, and would now find its own writes.
func (r *run) checkStoppedBackups(ctx context.Context) (current *record.Backup, err error) {
	if !r.o.Everything() || r.o.SkipBackupCheck || r.result.Resumed {
		return nil, nil
	}
	all, err := retry(ctx, r.cluster, r.cluster.records.Backups)
	for _, b := range all {
		if r.standby != nil {
			if err := r.standby.checkSaved(ctx, &b); err != nil {
				return nil, err
			}
			continue
		}
		if agentRuns(&b) || !isHeld(&b) || b.Base == 0 {
			continue
		}
		r.o.report(Progress{Step: "looking for writes that are not backed up"})
		written, err := r.cluster.written(ctx, b.Checkpoint, 0, isClientWrite)
		switch {
		case errors.Is(err, client.ErrTooOld): // its next run starts a new timeline in any case
		case err != nil:
			return nil, err
		case written:
			return nil, ops.Errorf(client.ErrConflict, "the backup to %s has no running agent and lacks the writes since %s, whose history a full restore discards: stop the applications, save the writes with flotilla backup run --once and its usual flags, and choose the moment with --at; or pass --skip-backup-check to lose them",
				b.Target, FormatTime(b.Checkpoint))
		case b.Checkpoint >= b.Base && (current == nil || b.Name == r.sourceID):
			current = &b
		}
	}
	return current, err
}

// isClientWrite omits the rows of sessions, which touch changes too, but not their attached keys.
func isClientWrite(key []byte) bool { return agent.Stored(key) && key[0] != kv.SessionPrefix }

// written reports whether a key that counts has changed in (after, upto]. An upto of 0 is the
// present.
func (c *cluster) written(
	ctx context.Context, after, upto hlc.Timestamp, counts func(key []byte) bool,
) (bool, error) {
	all := format.AllKeys()
	versions := bulk.Export(ctx, c.Raw(), bulk.ExportOptions{
		Start: all.Start, End: all.End, Versions: true, After: after, At: upto, Timeout: c.Timeout,
	})
	for {
		row, err := versions.Next()
		switch {
		case errors.Is(err, io.EOF):
			return false, nil
		case err != nil:
			return false, err
		case counts(row.Key):
			return true, nil
		}
	}
}

// awaitBackups waits until the cluster's running backups have stored everything up to now.
func (r *run) awaitBackups(ctx context.Context) error {
	var now hlc.Timestamp
	for began := time.Now(); ; {
		all, err := retry(ctx, r.cluster, r.cluster.records.Backups)
		if err != nil {
			return err
		}
		var behind *record.Backup
		for i, b := range all {
			if agentRuns(&b) && (now == 0 || b.Checkpoint < now) {
				behind = &all[i]
			}
		}
		switch {
		case behind == nil:
			return nil
		case now == 0:
			r.o.report(Progress{Step: "waiting for the running backup"})
			now, err = r.touch(ctx)
		case time.Since(began) > maxBackupWait:
			err = ops.Errorf(client.ErrUnavailable, "the backup to %s is %s behind, and a full restore discards the history that it still needs: let it catch up (see flotilla health), or stop its agent",
				behind.Target, humanize.Seconds(behind.Lag.Seconds()))
		default:
			err = ctxtime.Sleep(ctx, pollInterval)
		}
		if err != nil {
			return err
		}
	}
}

// touch makes a write that backups store, because an idle backup rarely advances its checkpoint. It
// returns a timestamp that is below the write, and at or above all that this client has seen.
func (r *run) touch(ctx context.Context) (hlc.Timestamp, error) {
	now, err := r.cluster.now(ctx)
	if err != nil {
		return 0, err
	}
	ctx, cancel := r.cluster.Limit(ctx)
	defer cancel()
	s, err := r.cluster.Client.NewSession(ctx, time.Minute, client.WithSessionName("flotilla restore"))
	if err != nil {
		return 0, err
	}
	return now, s.End(ctx)
}
