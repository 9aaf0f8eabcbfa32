package history

import (
	"context"
	"errors"
	"fmt"
)

// Errors of Tail.CheckLosses.
var (
	ErrLossesIncomplete = errors.New("the list of lost writes is incomplete")
	// ErrLossesUnconfirmed means that the log has continued, but no note says where the writes end.
	// Agents of release 0.5.0 write none, so the list may also be complete.
	ErrLossesUnconfirmed = errors.New("the list of lost writes may be incomplete")
)

// CheckLosses returns nil if the old primary has stopped, and acknowledged no write above the
// position. Call it once Next, with PastPromotion, has found nothing more.
func (t *Tail) CheckLosses(ctx context.Context) error {
	promotions, err := t.Backup.Promotions(ctx)
	if err != nil {
		return err
	}
	promotion := promotions[t.Timeline]
	switch last, err := t.Backup.DemotedAt(ctx, t.Timeline, promotion); {
	case err != nil:
		return err
	case t.At < last:
		return fmt.Errorf("%w: the old primary stopped at %s, but its log ends at %s; let its backup agent catch up, and run the command again", ErrLossesIncomplete, timeOf(last), timeOf(t.At))
	case last != 0:
		return t.checkNotReopened(ctx)
	case t.At <= promotion:
		return fmt.Errorf("%w: the old primary has uploaded nothing since the promotion; start it and its backup agent, and run the command again", ErrLossesIncomplete)
	}
	return fmt.Errorf("%w: it ends at %s, and the old primary has not reported that it is offline; start its backup agent, and run the command again", ErrLossesUnconfirmed, timeOf(t.At))
}

// checkNotReopened returns an error if the old primary may have served again without becoming a
// standby first. Its agent then starts a new timeline. Until that runs, the backup cannot show it.
func (t *Tail) checkNotReopened(ctx context.Context) error {
	all, err := t.Backup.Timelines(ctx)
	if err != nil || len(all) == 0 || all[len(all)-1] <= t.Timeline {
		return err
	}
	if standby, err := t.Backup.EndsInOverwrite(ctx, t.Timeline); standby || err != nil {
		return err
	}
	return fmt.Errorf("%w: it ends at %s, but the old primary has a later timeline; if it was reopened with --force, the list lacks its writes since then, so compare the data of both sites", ErrLossesUnconfirmed, timeOf(t.At))
}
