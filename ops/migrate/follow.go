package migrate

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/ops"
)

const (
	// A batch ends with the revision that reaches batchEvents or batchBytes. The leader's Raft
	// worker stages a whole batch at once, and other ranges wait for it.
	batchEvents = 512
	batchBytes  = 384 << 10
	// maxBatchBytes is more than the leader accepts for one revision.
	maxBatchBytes = 24 << 20
	// queuedResponses bounds the watch responses that wait for the previous batch. Beyond it, the
	// source waits.
	queuedResponses = 128
)

// follow applies the source's revisions as they are made.
func (m *migrator) follow(ctx context.Context, source *member) error {
	responses := make(chan *pb.WatchResponse, queuedResponses)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		return source.watch(ctx, m.applied.Load()+1, false, func(r *pb.WatchResponse) error {
			select {
			case responses <- r:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	})
	group.Go(func() error { return m.applyResponses(ctx, responses) })
	err := group.Wait()
	if _, compacted := errors.AsType[compactedError](err); compacted {
		return fmt.Errorf("%w, but keyspace %s is only at revision %d: add --reload to start from a new snapshot; if this recurs, add --history 0 or compact the source less often", err, m.Name, m.applied.Load())
	}
	return err
}

func (m *migrator) applyResponses(ctx context.Context, responses <-chan *pb.WatchResponse) error {
	b := batch{m: m}
	for {
		var r *pb.WatchResponse
		select {
		case r = <-responses:
		case <-ctx.Done():
			return ctx.Err()
		}
		for _, e := range r.Events {
			if err := b.add(ctx, e); err != nil {
				return err
			}
		}
		if !r.Fragment && len(responses) == 0 { // only a fragment can end within a revision
			if err := b.flush(ctx); err != nil {
				return err
			}
		}
	}
}

// batch collects events, and applies them in whole revisions.
type batch struct {
	m      *migrator
	events []*mvccpb.Event
	bytes  int
}

func (b *batch) add(ctx context.Context, e *mvccpb.Event) error {
	n, revision := len(b.events), e.Kv.GetModRevision()
	full := n >= batchEvents || b.bytes >= batchBytes
	if full && revision != b.events[n-1].Kv.GetModRevision() {
		if err := b.flush(ctx); err != nil {
			return err
		}
	}
	b.events, b.bytes = append(b.events, e), b.bytes+proto.Size(e)
	if b.bytes > maxBatchBytes {
		return cannotApply(revision, errors.New("it is too large for one transaction"))
	}
	return nil
}

// flush applies the events. REQUIRES: the last revision is complete.
func (b *batch) flush(ctx context.Context) error {
	if err := b.m.applying.Acquire(ctx, 1); err != nil {
		return err
	}
	defer b.m.applying.Release(1)
	for len(b.events) > 0 {
		next := b.events[0].Kv.GetModRevision()
		s, err := b.m.run(ctx, b.m.id.Apply(b.events))
		switch {
		case ops.Transient(err), errors.Is(err, keyspace.ErrFenced),
			errors.Is(err, keyspace.ErrQuota), errors.Is(err, client.ErrClusterReplaced),
			errors.Is(err, client.ErrDenied): // a new snapshot would not help
			return err
		case err != nil:
			if s, statusErr := b.m.status(ctx); statusErr == nil {
				next = s.Revision + 1 // the batch may have been applied in part
			}
			return cannotApply(next, err)
		case s.Revision < next:
			return cannotApply(next, errors.New("the leader skipped it"))
		}
		b.m.applied.Store(s.Revision)
		for len(b.events) > 0 && b.events[0].Kv.GetModRevision() <= s.Revision {
			b.events = b.events[1:]
		}
	}
	b.events, b.bytes = nil, 0
	return nil
}

func cannotApply(revision int64, err error) error {
	return fmt.Errorf("apply revision %d: %w: add --reload --history 0 to continue from a new snapshot", revision, err)
}
