package writeback

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Source is the backup of a recovery.
type Source struct {
	Backup *format.Backup
	// Snapshot is the state that Find chose last.
	Snapshot   *history.Snapshot
	logChecked hlc.Timestamp // the end of the log that was read to find it
}

// Find sets Snapshot to the latest state of the backup from before the recovery. Once that has
// begun, a running backup starts a new timeline, which lacks the same writes as the cluster.
func (r *Source) Find(ctx context.Context, s *recovery.Survey) (err error) {
	b := r.Backup
	if err := b.CheckCluster(format.ClusterID(s.Nodes[0].GetClusterId())); err != nil {
		return err
	}
	at, unfinished := history.Latest, s.Unfinished()
	if used := unfinished.GetBackup(); used != nil {
		// The approved plan has fixed the moment, and which of two histories it belongs to.
		b = b.WithTimeline(format.Timeline(used.GetTimeline()))
		r.Snapshot, err = history.Find(ctx, b, hlc.Timestamp(used.GetCheckpoint()))
		return err
	}
	if unfinished != nil {
		catalog, err := history.Load(ctx, b)
		if err != nil {
			return err
		}
		at = hlc.Timestamp(unfinished.GetStarted()) // not covered, unless an interval is found
		for _, in := range catalog.Intervals() {
			if uint64(in.From) < unfinished.GetStarted() {
				at = in.To
			}
		}
	}
	end, err := history.Locate(ctx, b, at)
	if err != nil || r.Snapshot != nil && end.At == r.logChecked {
		return err
	}
	if r.Snapshot, err = end.BeforeLoss(ctx); err != nil {
		return err
	}
	r.logChecked = end.At
	// The write-back deletes what the backup lacks, so the backup must be complete as of its time.
	// An export of one node's replicas is not, and is the only kind of backup without a log.
	logs, err := b.Logs(ctx, r.Snapshot.Timeline, r.Snapshot.At-1)
	if err == nil && len(logs) == 0 {
		err = errors.New("it has no log, like one from flotilla-node debug export, and may be older than the surviving replicas; after the recovery, compare it with flotilla restore --out")
	}
	return err
}

// State is the part of a backup that a plan writes back.
type State struct {
	backup  *history.State
	plan    *adminpb.RecoveryPlan
	tempDir string
	// Each span covers all of its kind that the plan needs, or is empty.
	system, keyspaces, user format.Span
}

// Open downloads and checks the objects that a plan needs. It returns nil if there are none.
func (r *Source) Open(
	ctx context.Context, plan *adminpb.RecoveryPlan, tempDir string,
) (_ *State, err error) {
	s := &State{plan: plan, tempDir: tempDir}
	for _, span := range plan.GetSpans() {
		if !recovery.NeedsBackup(plan, span) {
			continue
		}
		// The sessions tell which of the user keys are attached to one.
		s.system = format.Span{Start: []byte{kv.SystemPrefix}, End: []byte{kv.KeyspacePrefix}}
		extend(&s.keyspaces, span, kv.KeyspacePrefix, kv.UserPrefix)
		extend(&s.user, span, kv.UserPrefix, kv.EndPrefix)
	}
	if s.system.IsEmpty() {
		return nil, nil
	}
	s.backup, err = r.Snapshot.Open(ctx, history.Options{
		Spans: []format.Span{s.system, s.keyspaces, s.user}, TempDir: tempDir,
	})
	if err != nil {
		return nil, err
	}
	return s, nil
}

// extend widens cover to include the keys of span that begin with a byte in [from, to).
func extend(cover *format.Span, span *adminpb.LostSpan, from, to byte) {
	part := format.Span{Start: span.GetStart(), End: span.GetEnd()}.
		Intersect(format.Span{Start: []byte{from}, End: []byte{to}})
	switch {
	case part.IsEmpty():
	case cover.IsEmpty():
		*cover = part
	default:
		cover.End = part.End
	}
}

// rows returns the rows of a span, which may be empty.
func (s *State) rows(ctx context.Context, span format.Span) rows.Iterator {
	if span.IsEmpty() {
		return rows.FromSlice(nil)
	}
	return s.backup.Rows(ctx, span)
}

// Close releases the temporary files.
func (s *State) Close() error { return s.backup.Close() }

// Contents returns what the plan's steps need to know of the backup.
func (s *State) Contents(ctx context.Context) (c recovery.Contents, err error) {
	add := func(row rows.Row) error {
		switch key := string(row.Key); {
		case meta.IsBackedUp(row.Key):
			c.Records = append(c.Records, &adminpb.CopyRow{
				Key: []byte(key), Value: bytes.Clone(row.Value), Version: uint64(row.Timestamp),
			})
		case kv.IsKeyspaceHead(row.Key):
			head, err := model.DecodeHead(row.Value)
			if err != nil {
				return fmt.Errorf("read the keyspace at %q: %w", key, err)
			}
			k := recovery.Keyspace{Head: []byte(key), LastWrite: uint64(row.Timestamp)}
			if head.Loading != 0 {
				k.LastWrite = 0 // half an import cannot replace the replica
			}
			c.Keyspaces = append(c.Keyspaces, k)
		}
		return nil
	}
	if err = rows.Each(s.rows(ctx, s.system), add); err == nil {
		err = rows.Each(s.rows(ctx, s.keyspaces), add)
	}
	return c, err
}
