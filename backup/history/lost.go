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
		return nil
	case t.At <= promotion:
		return fmt.Errorf("%w: the old primary has uploaded nothing since the promotion; start it and its backup agent, and run the command again", ErrLossesIncomplete)
	}
	return fmt.Errorf("%w: it ends at %s, and the old primary has not reported that it is offline; start its backup agent, of a release after 0.5.0, and run the command again", ErrLossesUnconfirmed, timeOf(t.At))
}
