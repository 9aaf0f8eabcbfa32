package restore

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// Keys are written in groups of ordinary puts, which the client batches by node and range. An
	// ingest would cost two round trips and a scan for each range, for only a few rows.
	groupRows      = 512
	groupBytes     = 512 << 10
	groupsInFlight = 16

	batchGrace = 5 * time.Second
)

// batch writes the newest row of each key in a chunk of the log.
type batch struct {
	*standby
	end      hlc.Timestamp
	ctx      context.Context
	group    *errgroup.Group
	attached *sessions.Index
	mirror   *keyspaces.Mirror
	requests []kv.Request
	bytes    int
}

func (s *standby) applyBatch(ctx context.Context, chunk *history.Chunk) error {
	s.followRevocations(ctx)
	if err := s.readScale(ctx); err != nil {
		return err
	}
	if err := s.awaitVersion(ctx, chunk.End); err != nil {
		return err
	}
	changes, err := s.checkRows(ctx, chunk)
	if err != nil {
		return err
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	ctx, cancel := withGrace(ctx)
	defer cancel()
	sorted, err := chunk.Iterate(ctx)
	if err != nil {
		return err
	}
	if err := s.writing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer s.writing.Release(1)
	err = s.update(ctx, func(r *metapb.StandbyRecord) { r.Target = uint64(chunk.End) })
	if err == nil && changes.access != nil { // at once, because no epoch fences these writes
		err = changes.access.apply(ctx, s.cluster)
	}
	if err == nil {
		err = s.replaceQuotas(ctx, changes.quotas, false)
	}
	if err != nil {
		return err
	}
	users := prefixSpan(kv.UserPrefix)
	b := &batch{
		standby: s, end: chunk.End, mirror: keyspaces.NewMirror(ctx, s.Conn),
		attached: sessions.NewIndex(s.o.TempDir, users.Start, users.End),
	}
	b.group, b.ctx = errgroup.WithContext(ctx)
	b.group.SetLimit(groupsInFlight)
	if err = rows.Each(rows.Newest(sorted), b.add); err == nil {
		b.flush()
	}
	if err := cmp.Or(b.group.Wait(), b.mirror.Finish(), err, b.attached.Close()); err != nil {
		return err
	}
	return s.recordApplied(ctx, chunk.End)
}

// withGrace returns a context that outlasts its parent by batchGrace. A process that is stopped
// then usually leaves whole transactions, which can be promoted without the backup.
func withGrace(parent context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(parent))
	stop := context.AfterFunc(parent, func() { time.AfterFunc(batchGrace, cancel) })
	return ctx, func() {
		stop()
		cancel()
	}
}

// settingChanges are the changes of a batch besides its keys. Either may be nil.
type settingChanges struct {
	access *accessPlan
	quotas *metapb.QuotaSet
}

// checkRows refuses what it can before the batch begins, so that the standby stays promotable.
func (s *standby) checkRows(
	ctx context.Context, chunk *history.Chunk,
) (changes settingChanges, _ error) {
	sorted, err := chunk.Iterate(ctx)
	if err != nil {
		return changes, err
	}
	var list *metapb.AccessList
	largest := 0
	err = rows.Each(rows.Newest(sorted), func(row rows.Row) error {
		switch {
		case row.Key[0] == kv.UserPrefix:
			largest = max(largest, len(row.Value))
		case string(row.Key) == meta.AccessKey:
			list = &metapb.AccessList{}
			return proto.Unmarshal(row.Value, list)
		case string(row.Key) == meta.QuotasKey:
			changes.quotas = &metapb.QuotaSet{}
			return proto.Unmarshal(row.Value, changes.quotas)
		case string(row.Key) == meta.RulesKey:
			s.warnOfRules()
		case !agent.Stored(row.Key):
			return invalidf("the backup has the row %q, which this release does not know: upgrade the standby and this command", row.Key)
		}
		return nil
	})
	if err == nil && largest > s.acceptedValue {
		r := &run{o: &Options{}, cluster: s.cluster}
		if err = r.tryValue(ctx, int64(largest)); err == nil {
			s.acceptedValue = largest
		}
	}
	if err == nil && hasUser(list, s.serviceUser()) { // see chooseServiceUser
		err = s.update(ctx, func(r *metapb.StandbyRecord) { r.ServiceUser = "" })
	}
	if err == nil {
		err = s.replaceQuotas(ctx, changes.quotas, true)
	}
	if err != nil || list == nil {
		return changes, err
	}
	r, err := s.compareAccess(ctx, list)
	changes.access = r.access
	return changes, err
}

// compareAccess plans to make the cluster's users those of the primary.
func (s *standby) compareAccess(ctx context.Context, list *metapb.AccessList) (*run, error) {
	o := &Options{Replace: true, SkipAccess: s.progress().GetSkipAccess()}
	r := &run{o: o, cluster: s.cluster, contents: &contents{access: list}}
	return r, r.planAccess(ctx)
}

// recordApplied ends a batch. The client's timestamps only rise, so the snapshot is above its
// earlier writes, and below its later ones.
func (s *standby) recordApplied(ctx context.Context, at hlc.Timestamp) error {
	now, err := s.now(ctx)
	if err != nil {
		return err
	}
	return s.update(ctx, func(r *metapb.StandbyRecord) {
		r.Applied, r.Target, r.Snapshot = uint64(at), uint64(at), uint64(now)
		r.Error, r.Stopped = "", false
	})
}

// readScale keeps the conversion of expiries up to date.
func (s *standby) readScale(ctx context.Context) error {
	if time.Since(s.scaleRead) < time.Minute {
		return nil
	}
	scale, err := readTimeScale(ctx, s.backup, &Options{}, 0)
	r := &run{cluster: s.cluster, contents: &contents{scale: scale}}
	if err == nil {
		err = r.planExpiries(ctx)
	}
	if err == nil {
		s.scale, s.scaleRead = r.contents.scale, time.Now()
	}
	return err
}

// awaitVersion waits until the cluster's clock has passed a version of the primary.
func (c *cluster) awaitVersion(ctx context.Context, version hlc.Timestamp) error {
	for {
		now, err := c.now(ctx)
		if err != nil || now > version {
			return err
		}
		wait := time.Duration(version.Wall()+1-now.Wall()) * time.Millisecond
		if wait > maxClockWait {
			return fmt.Errorf("the cluster's clock is %s behind the primary's, so versions would repeat: correct the nodes' clocks, or wait", humanize.Seconds(wait.Seconds()))
		}
		if err := ctxtime.Sleep(ctx, wait); err != nil {
			return err
		}
	}
}

// add writes a row. An attachment counts only if it has its key's version, so the two are committed
// together if they had one version in the log. Any other attachment has no effect, and is left out.
func (b *batch) add(row rows.Row) error {
	_, _, attachment := sessions.CutAttachment(row.Key)
	switch {
	case row.Key[0] == kv.SystemPrefix:
		return nil
	case row.Key[0] == kv.KeyspacePrefix:
		return b.mirror.Add(row)
	case attachment && !row.Deleted:
		return b.attached.Add(row)
	}
	r := kv.Request{Verb: kv.VerbDelete, Key: bytes.Clone(row.Key)}
	if !row.Deleted {
		r.Verb, r.Flags, r.Value = kv.VerbPut, kv.FlagBlind, append([]byte{}, row.Value...)
		r.Lifetime = kv.Until(b.scale.expiry(row, b.end))
	}
	if row.Marks.OfLock() {
		r.Flags |= kv.FlagMarkLock
	}
	if row.Key[0] == kv.UserPrefix && !row.Deleted {
		m, err := b.attached.Find(b.ctx, row.Key, row.Timestamp)
		if err != nil {
			return err
		}
		if m.Attached {
			both := &session{saved: m.Session, ops: []kv.Op{
				{Key: kv.AttachedKey(m.Session, r.Key), Value: []byte{}},
				{Key: r.Key, Value: r.Value, Lifetime: r.Lifetime, Marks: row.Marks},
			}}
			writer := &run{o: &b.o, cluster: b.cluster}
			b.group.Go(func() error { return writer.commitSession(b.ctx, both) })
			return b.ctx.Err()
		}
	}
	b.requests, b.bytes = append(b.requests, r), b.bytes+len(r.Key)+len(r.Value)
	if len(b.requests) == groupRows || b.bytes >= groupBytes {
		b.flush()
	}
	return b.ctx.Err()
}

func (b *batch) flush() {
	requests := b.requests
	b.requests, b.bytes = nil, 0
	if len(requests) == 0 {
		return
	}
	b.group.Go(func() error { return b.DoAll(b.ctx, "apply the log", requests) })
}
