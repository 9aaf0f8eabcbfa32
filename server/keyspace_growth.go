package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// maxGrowthChecks bounds the waiting checks. Beyond it, a check fails, and the client retries.
	maxGrowthChecks = 1024
	// growthCheckTimeout bounds the requests to the placement driver for one batch of checks.
	growthCheckTimeout = 2 * time.Second
)

var (
	errGrowing    = errors.New("it is waiting for its replicas: if that lasts, see flotilla status")
	errUnreported = errors.New("the placement driver has not received its report yet")
)

// growthCheck waits to learn whether a new keyspace is going to get more replicas.
type growthCheck struct {
	desc *metapb.RangeDescriptor
	done func(error)
}

// enqueueGrowthCheck implements ranges.Config.CheckGrowing.
func (n *node) enqueueGrowthCheck(d *metapb.RangeDescriptor, done func(error)) {
	if len(n.registry.IDs()) < metapb.RedundantVoters {
		done(nil)
		return
	}
	select {
	case n.growth <- growthCheck{d, done}:
	default:
		done(errTooManyRestoreChecks)
	}
}

// checkGrowth answers the waiting checks until ctx is done.
func (n *node) checkGrowth(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case first := <-n.growth:
			waiting := []growthCheck{first}
			for range len(n.growth) {
				waiting = append(waiting, <-n.growth)
			}
			n.answerGrowthChecks(ctx, waiting)
		}
	}
}

func (n *node) answerGrowthChecks(ctx context.Context, waiting []growthCheck) {
	ctx, cancel := context.WithTimeout(ctx, n.router.Extend(growthCheckTimeout))
	defer cancel()
	answers := map[*metapb.RangeDescriptor]error{}
	for _, c := range waiting {
		if _, known := answers[c.desc]; !known {
			answers[c.desc] = n.queryGrowth(ctx, c.desc)
		}
		c.done(answers[c.desc])
	}
}

// queryGrowth returns nil if the placement driver will leave a keyspace without redundancy.
func (n *node) queryGrowth(ctx context.Context, d *metapb.RangeDescriptor) error {
	reply, err := n.admin.ListRanges(ctx, &adminpb.ListRangesRequest{
		Start: d.GetStart(), End: kv.KeyspaceEnd(d.GetStart()), NoWait: true,
	})
	if err != nil {
		return fmt.Errorf("ask the placement driver for its replicas: %w", err)
	}
	for _, r := range reply.GetRanges() {
		// A later generation may have grown since the check began.
		switch known := r.GetDescriptor_(); {
		case r.GetGrowing():
			return errGrowing
		case known.GetRangeId() == d.GetRangeId() && known.GetGeneration() >= d.GetGeneration():
			return nil
		}
	}
	return errUnreported
}
