package recovercmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	planner "github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// unusable explains an error about the backup that occurs before anything is changed.
func unusable(err error) error {
	if _, ok := errors.AsType[*history.LossError](err); ok {
		err = fmt.Errorf("%w; get it back from a copy, or read what is intact with flotilla restore --salvage", err)
	}
	return fmt.Errorf(`cannot use the backup: %w; to recover without it, pass --backup ""`, err)
}

// findSnapshot returns the latest state of the backup from before the recovery. Once that has
// begun, a running backup starts a new timeline, which lacks the same writes as the cluster.
func (r *clusterRecovery) findSnapshot(
	ctx context.Context, s *planner.Survey,
) (*history.Snapshot, error) {
	b := r.backup
	if err := b.CheckCluster(format.ClusterID(s.Nodes[0].GetClusterId())); err != nil {
		return nil, err
	}
	at, unfinished := history.Latest, s.Unfinished()
	if used := unfinished.GetBackup(); used != nil {
		// The approved plan has fixed the moment, and which of two histories it belongs to.
		b = b.WithTimeline(format.Timeline(used.GetTimeline()))
		return history.Find(ctx, b, hlc.Timestamp(used.GetCheckpoint()))
	}
	if unfinished != nil {
		catalog, err := history.Load(ctx, b)
		if err != nil {
			return nil, err
		}
		at = hlc.Timestamp(unfinished.GetStarted()) // not covered, unless an interval is found
		for _, in := range catalog.Intervals() {
			if uint64(in.From) < unfinished.GetStarted() {
				at = in.To
			}
		}
	}
	end, err := history.Locate(ctx, b, at)
	if err != nil {
		return nil, err
	}
	if r.snapshot != nil && end.At == r.logChecked {
		return r.snapshot, nil
	}
	snapshot, err := end.BeforeLoss(ctx)
	if err != nil {
		return nil, err
	}
	r.logChecked = end.At
	// The write-back deletes what the backup lacks, so the backup must be complete as of its time.
	// An export of one node's replicas is not, and is the only kind of backup without a log.
	logs, err := b.Logs(ctx, snapshot.Timeline, snapshot.At-1)
	if err == nil && len(logs) == 0 {
		err = errors.New("it has no log, like one from flotilla-node debug export, and may be older than the surviving replicas; after the recovery, compare it with flotilla restore --out")
	}
	return snapshot, err
}

// backupState is the part of a backup that a plan writes back.
type backupState struct {
	*history.State
	// Each span covers all of its kind that the plan needs, or is empty.
	system, keyspaces, user format.Span
}

// openState downloads and checks the objects that a plan needs. It returns nil if there are none.
func openState(
	ctx context.Context, snapshot *history.Snapshot, plan *adminpb.RecoveryPlan, tempDir string,
) (_ *backupState, err error) {
	s := &backupState{}
	for _, span := range plan.GetSpans() {
		if !planner.NeedsBackup(plan, span) {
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
	s.State, err = snapshot.Open(ctx, history.Options{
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

// read calls f with the rows of a span, unless that is empty.
func (s *backupState) read(
	ctx context.Context, span format.Span, f func(rows.Iterator) error,
) error {
	if span.IsEmpty() {
		return nil
	}
	all := s.Rows(ctx, span)
	return errors.Join(f(all), all.Close())
}

// eachRow calls f with each row of a span.
func (s *backupState) eachRow(ctx context.Context, span format.Span, f func(rows.Row) error) error {
	return s.read(ctx, span, func(all rows.Iterator) error {
		for {
			row, err := all.Next()
			if errors.Is(err, io.EOF) {
				return nil
			}
			if err == nil {
				err = f(row)
			}
			if err != nil {
				return err
			}
		}
	})
}

// contents returns what the plan's steps need to know of the backup.
func (s *backupState) contents(ctx context.Context) (c planner.Contents, err error) {
	add := func(row rows.Row) error {
		switch key := string(row.Key); {
		case key == meta.RulesKey || key == meta.AccessKey:
			c.Records = append(c.Records, &adminpb.CopyRow{
				Key: []byte(key), Value: bytes.Clone(row.Value), Version: uint64(row.Timestamp),
			})
		case kv.IsKeyspaceHead(row.Key):
			head, err := model.DecodeHead(row.Value)
			if err != nil {
				return fmt.Errorf("read the keyspace at %q: %w", key, err)
			}
			k := planner.Keyspace{Head: []byte(key), LastWrite: uint64(row.Timestamp)}
			if head.Loading != 0 {
				k.LastWrite = 0 // half an import cannot replace the replica
			}
			c.Keyspaces = append(c.Keyspaces, k)
		}
		return nil
	}
	if err = s.eachRow(ctx, s.system, add); err == nil {
		err = s.eachRow(ctx, s.keyspaces, add)
	}
	return c, err
}
