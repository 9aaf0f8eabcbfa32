package demo

import (
	"cmp"
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// The story keeps placement paused. The placement driver balances leaders, so it might move the
// leader that the story has just introduced, or hand the range back to the old leader, which would
// look like the wrong answer.

const pausedBy = "the Lab's guided story"

// pausePlacement pauses placement until the story ends. Once it returns nil, placement does not
// move the range's leader.
func (l *lab) pausePlacement(ctx context.Context, id ids.RangeID) error {
	l.mu.Lock()
	l.mayHavePaused = true
	l.mu.Unlock()
	// Right after the user's faults are healed, the cluster may not have a placement driver yet.
	var err error
	for ; ctx.Err() == nil; ctxtime.Sleep(ctx, slowPoll) {
		err = l.client.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
			return pauseAndWait(ctx, a, id)
		})
		if err == nil {
			return nil
		}
	}
	return fmt.Errorf("pause placement: %w", cmp.Or(err, ctx.Err()))
}

// pauseAndWait pauses placement and waits for the range's running operator, which a pause does not
// cancel.
func pauseAndWait(ctx context.Context, a adminpb.AdminClient, id ids.RangeID) error {
	err := switchPlacement(ctx, a, "", &adminpb.PauseRequest{Paused: true, By: pausedBy})
	if err != nil {
		return err
	}
	for ; ctx.Err() == nil; ctxtime.Sleep(ctx, fastPoll) {
		running, err := a.Operators(ctx, &adminpb.OperatorsRequest{RangeId: uint64(id)})
		if err != nil || len(running.GetOperators()) == 0 {
			return err
		}
	}
	return ctx.Err()
}

// resumePlacement undoes pausePlacement if no story is open.
func (l *lab) resumePlacement(ctx context.Context) {
	l.mu.Lock()
	due := l.mayHavePaused && !l.story.isOpen()
	l.mayHavePaused = l.mayHavePaused && !due
	l.mu.Unlock()
	resume := func(ctx context.Context, a adminpb.AdminClient) error {
		return switchPlacement(ctx, a, pausedBy, &adminpb.PauseRequest{})
	}
	if due && l.client.Admin(ctx, resume) != nil {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.mayHavePaused = true
	}
}

// switchPlacement sends r if placement is currently paused by the given name. This leaves a pause
// that the user has requested alone.
func switchPlacement(
	ctx context.Context, a adminpb.AdminClient, current string, r *adminpb.PauseRequest,
) error {
	reply, err := a.Status(ctx, &adminpb.StatusRequest{})
	switch {
	case err == nil && reply.GetRanges() == 0: // only the driver knows the ranges and the pause
		err = status.Error(codes.Unavailable, "no placement driver")
	case err == nil && reply.GetPausedBy() == current:
		_, err = a.Pause(ctx, r)
	}
	return err
}
