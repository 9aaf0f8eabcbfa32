package server

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// An etcd keyspace can have a retention period for its history. Its leader then compacts it
// automatically: it notes the current revision, and compacts up to it one period later. History is
// therefore kept for one to two periods. A new leader starts over.
//
// A keyspace can also keep a number of revisions, which is enforced at each check. With both
// settings, a revision is compacted only when both allow it.

const (
	// compactEvery is how often keyspaces are checked, and thus the minimum retention.
	compactEvery   = time.Minute
	compactTimeout = 10 * time.Second
)

// compactor compacts the history of the keyspaces that this node leads.
type compactor struct {
	do    func(context.Context, *kv.Request) (*kv.Response, error)
	marks map[ids.RangeID]compactMark
	// roundTrip is the longest round trip to another node.
	roundTrip time.Duration
}

// compactMark is the compactor's state for one keyspace.
type compactMark struct {
	applied  ids.Index     // applied index at the last check, used to skip idle keyspaces
	revision int64         // next revision to compact to, or 0
	since    time.Duration // when revision was noted
}

func (n *node) compactKeyspaces(ctx context.Context) error {
	c := &compactor{do: func(ctx context.Context, r *kv.Request) (*kv.Response, error) {
		return n.submit(ctx, r)
	}}
	start := time.Now()
	return ctxtime.Every(ctx, compactEvery, func() {
		c.roundTrip = n.roundTrip()
		c.compactAll(ctx, n.table.Keyspaces(), time.Since(start))
	})
}

// compactAll checks every keyspace: one at a time on short links, and more on long ones. Failures
// are retried on the next call.
func (c *compactor) compactAll(ctx context.Context, led []ranges.Keyspace, now time.Duration) {
	next := make([]compactMark, len(led))
	var group errgroup.Group
	group.SetLimit(roundtrip.Widen(1, c.roundTrip))
	for i := range led {
		k, m := &led[i], c.marks[led[i].Range]
		if next[i] = m; ctx.Err() == nil && (m.revision != 0 || m.applied != k.Applied) {
			group.Go(func() error {
				next[i] = c.compact(ctx, k, m, now)
				return nil
			})
		}
	}
	_ = group.Wait() // the marks record the failures
	marks := make(map[ids.RangeID]compactMark, len(led))
	for i, m := range next {
		marks[led[i].Range] = m
	}
	c.marks = marks // drops the keyspaces that this node no longer leads
}

func (c *compactor) compact(
	ctx context.Context, k *ranges.Keyspace, m compactMark, now time.Duration,
) compactMark {
	m.applied = k.Applied
	s := &metapb.KeyspaceSettings{}
	if !c.call(ctx, &kv.Request{Verb: kv.VerbAsk, Value: keyspace.SettingsQuery()}, k, s) {
		m.applied = 0
		return m
	}
	keep := time.Duration(s.GetKeepSeconds()) * time.Second
	target := s.GetRevision() - s.GetKeepRevisions()
	switch {
	case s.GetRevision() <= max(s.GetCompacted(), 1) || keep == 0 && s.GetKeepRevisions() == 0:
		m.revision = 0
		return m
	case keep == 0:
	case m.revision == 0:
		m.revision, m.since = s.GetRevision(), now
		return m
	case now-m.since < keep:
		return m
	default:
		target = min(target, m.revision)
	}
	if target > max(s.GetCompacted(), 1) && !c.call(ctx, &kv.Request{
		// this flag allows the write even if the disk is full
		Verb: kv.VerbRun, Flags: kv.FlagDelete,
		Value: keyspace.Encode(&pb.CompactionRequest{Revision: target}),
	}, k, &pb.CompactionResponse{}) {
		m.applied = 0 // retried on the next check
		return m
	}
	m.revision, m.since = s.GetRevision(), now
	if target == s.GetRevision()-s.GetKeepRevisions() {
		m.revision = 0 // nothing more can be compacted until the keyspace changes
	}
	return m
}

func (c *compactor) call(
	ctx context.Context, r *kv.Request, k *ranges.Keyspace, into proto.Message,
) bool {
	ctx, cancel := context.WithTimeout(ctx, compactTimeout)
	defer cancel()
	r.Key = k.Head
	resp, err := c.do(ctx, r)
	return err == nil && resp.Code == kv.CodeOK && keyspace.DecodeResponse(resp.Value, into) == nil
}
