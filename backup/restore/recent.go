package restore

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// maxLogWait is the longest wait for a running agent to store the writes up to a recent moment.
const maxLogWait = 15 * time.Second

// resolveRecent handles a moment after the end of the destination's own backup. It returns a
// timestamp that the backup covers and that has the same state, or 0 if there is none.
//
// The log of an idle cluster ends shortly after its last write. The cluster can prove that nothing
// has changed since: an export of the interval waits for locks, keeps later writes out of it, and
// fails if history was discarded. If there are writes, a running agent stores them within seconds.
// Nothing is written, so this also suits a dry run.
func (r *run) resolveRecent(
	ctx context.Context, b *format.Backup, at hlc.Timestamp,
) (hlc.Timestamp, error) {
	if now, err := r.cluster.now(ctx); err != nil || at > now {
		return 0, err
	}
	var checked hlc.Timestamp // an end of the log after which there are writes
	for began := time.Now(); time.Since(began) < maxLogWait; {
		end, err := history.Locate(ctx, b, history.Latest)
		if err != nil {
			return 0, nil // the caller's own error describes the backup
		}
		if at <= end.At {
			return at, nil
		}
		all, err := retry(ctx, r.cluster, r.cluster.records.Backups)
		i := slices.IndexFunc(all, func(rec record.Backup) bool {
			// Without an agent, a record that is behind the log may be that of a disk rollback.
			return rec.Name == b.ID() && rec.Timeline == end.Timeline.String() &&
				(agentRuns(&rec) || rec.Checkpoint == end.At)
		})
		if i < 0 {
			return 0, err
		}
		if end.At != checked {
			switch written, err := r.cluster.written(ctx, end.At, at, agent.Stored); {
			case errors.Is(err, client.ErrTooOld):
				return 0, nil
			case err != nil || !written:
				return end.At, err
			}
			checked = end.At
		}
		if !agentRuns(&all[i]) {
			break
		}
		r.o.report(Progress{Step: "waiting for the running backup"})
		if err := ctxtime.Sleep(ctx, history.ListInterval); err != nil {
			return 0, err
		}
	}
	return 0, nil
}
