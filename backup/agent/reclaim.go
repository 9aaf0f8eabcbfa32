package agent

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

const (
	// reclaimEvery limits how often a full target is listed.
	reclaimEvery = 30 * time.Second
	// Object stores have no common error for a full bucket. For this long after an administrator
	// has shortened the retention, any failed upload therefore counts as one.
	shortenedFor = 10 * time.Minute
)

// reclaim frees space if an upload has failed because the target is full, and returns the failure.
// The caller vouches that no log file up to abandoned is being uploaded.
func (t *tenure) reclaim(ctx context.Context, failure error, abandoned hlc.Timestamp) error {
	if failure == nil || t.final(failure) {
		return failure
	}
	if errors.Is(failure, syscall.ENOSPC) || errors.Is(failure, syscall.EDQUOT) {
		failure = fmt.Errorf("%w; add space, or restart the agent with a shorter --keep", failure)
	} else if time.Since(t.shortenedAt) > shortenedFor {
		return failure
	}
	if !t.pruning.TryLock() {
		return failure
	}
	defer t.pruning.Unlock()
	if time.Since(t.reclaimedAt) < reclaimEvery {
		return failure
	}
	now := writtenAt(read(t, &t.stored))
	pruned, err := history.Reclaim(ctx, t.Backup, t.Retention, now, abandoned)
	if t.reclaimedAt = time.Now(); err != nil && ctx.Err() == nil {
		t.Logger.Warn("cannot free space in the target", "error", err)
	}
	t.logPruned(pruned)
	return failure
}

func (a *agent) logPruned(pruned history.Pruned) {
	if pruned != (history.Pruned{}) {
		a.Logger.Info("pruned", "expired_bases", pruned.Expired, "weekly_bases", pruned.Trimmed,
			"deleted_objects", pruned.Objects, "deleted", humanize.Bytes(pruned.Bytes))
	}
}
