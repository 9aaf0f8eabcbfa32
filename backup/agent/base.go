package agent

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/bulk"
)

const (
	// partBytes is where an export ends, counting encodedOverhead per row. It is well below the
	// format's limit: a change then costs a smaller upload, and a reader less memory.
	partBytes       = format.MaxPartBytes / 2
	encodedOverhead = 16
	smallPartBytes  = partBytes / 16
)

// baseRate returns the bytes per second at which to read a base backup, or 0 for no limit.
//
// A timeline restores nothing until its first base backup is complete, so only a rate that the user
// gave limits that one. It cannot crowd out requests: it has one page in flight in the whole
// cluster, which queues with the scans, apart from point reads and writes.
func (a *agent) baseRate(ctx context.Context, first bool) int64 {
	switch {
	case !a.ScaleRate || a.Rate == 0:
		return a.Rate
	case first:
		return 0
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	size, err := a.records.DataBytes(ctx)
	if err != nil {
		a.Logger.Warn("the base backup runs at the lowest default rate", "error", err)
	}
	return max(a.Rate, int64(float64(size)/(a.BaseInterval/4).Seconds()))
}

// takeBase stores a base backup, and reuses those of the previous parts that have not changed.
//
// It reads at the watch's resolved timestamp. That is only a moment old, so a long base holds back
// no garbage. It is not below the checkpoint, so the record protects it, and no write is in flight
// below it, so the export waits for nothing.
func (m *maintainer) takeBase(ctx context.Context, previous []format.Part) (format.Object, error) {
	began, report := time.Now(), m.reportBase
	if err := m.await(ctx, func() bool { return !m.restoring }); err != nil {
		return format.Object{}, err
	}
	drafted, err := m.readDrafts(ctx)
	if err != nil {
		return format.Object{}, err
	}
	rate := m.baseRate(ctx, m.newest.To == 0)
	if len(drafted) == 0 {
		m.Logger.Info("starting a base backup", "bytes_per_second", rate)
	} else {
		m.Logger.Info("continuing an unfinished base backup", "parts", len(drafted))
	}
	plan, pacer := NewBasePlan(previous, smallPartBytes), bulk.NewPacer(rate)
	plan.Resume(drafted)
	for more, logged := true, began; more; {
		err := m.retry(ctx, "write a base backup", longPause, report, func() (err error) {
			if !time.Now().Before(m.auditAt) { // a base backup can take a day
				if err := m.audit(ctx); err != nil {
					return err
				}
			}
			var task BaseTask
			if task, more = plan.Next(read(m.tenure, &m.resolved)); more {
				err = m.runTask(ctx, plan, task, pacer)
			}
			return m.reclaim(ctx, err, 0)
		})
		if err != nil {
			return format.Object{}, err
		}
		if time.Since(logged) >= logEvery {
			logged = time.Now()
			m.Logger.Info("the base backup is in progress", "parts", len(plan.parts))
		}
	}
	// The log comes first. A base in the target is then always restorable, and never holds writes
	// beyond the log, which the cluster could lose without the agent noticing.
	parts, last := plan.Parts(), hlc.Timestamp(0)
	for _, p := range parts {
		last = max(last, p.Timestamp)
	}
	if err := m.flush(ctx, last); err != nil {
		return format.Object{}, err
	}
	var base format.Object
	err = m.retry(ctx, "write a base backup", longPause, report, func() (err error) {
		base, err = m.Backup.WriteBase(ctx, m.timeline, parts)
		return m.reclaim(ctx, err, 0)
	})
	if err == nil {
		uploaded, reused := sizes(base, parts)
		m.Logger.Info("the base backup is complete", "at", timeOf(base.To), "parts", len(parts),
			"uploaded", humanize.Bytes(uploaded), "reused", humanize.Bytes(reused),
			"took", time.Since(began).Round(time.Millisecond))
	}
	return base, err
}

// readDrafts returns the parts that earlier attempts at the next base backup have stored.
func (m *maintainer) readDrafts(ctx context.Context) (all []format.Part, err error) {
	drafts, err := m.Backup.Drafts(ctx, m.timeline)
	drafts = slices.DeleteFunc(drafts, func(d format.Object) bool { return d.To <= m.newest.To })
	if err != nil || len(drafts) == 0 {
		return nil, err
	}
	index, err := history.ListParts(ctx, m.Backup, m.timeline)
	if err != nil {
		return nil, err
	}
	for _, draft := range drafts {
		parts, err := index.Read(ctx, m.Backup, draft)
		if err != nil && !errors.Is(err, format.ErrDamaged) { // a damaged span is exported again
			return nil, err
		}
		all = append(all, parts...)
	}
	return all, nil
}

// deleteDrafts cleans up after a base backup. Pruning deletes what a failure leaves.
func (m *maintainer) deleteDrafts(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, targetTimeout)
	defer cancel()
	drafts, err := m.Backup.Drafts(ctx, m.timeline)
	for i := 0; i < len(drafts) && err == nil; i++ {
		err = m.Backup.Target().Delete(ctx, drafts[i].String())
	}
}

// sizes returns the stored size of the parts that a base backup uploaded, and of those it reused.
func sizes(base format.Object, parts []format.Part) (uploaded, reused int64) {
	for _, p := range parts {
		if p.Object.To >= base.From {
			uploaded += p.Object.Size
		} else {
			reused += p.Object.Size
		}
	}
	return uploaded, reused
}

func (t *tenure) runTask(
	ctx context.Context, plan *BasePlan, task BaseTask, pacer *bulk.Pacer,
) error {
	options := bulk.ExportOptions{
		Start: task.Span.Start, End: task.Span.End, At: task.At, Timeout: requestTimeout,
	}
	if task.Since != 0 {
		options.Versions, options.After = true, task.Since
		options.KeysOnly, options.PageBytes = true, 1 // the first row decides
		_, err := storedRows{bulk.Export(ctx, t.ranges, options)}.Next()
		if err != nil && err != io.EOF && !errors.Is(err, client.ErrTooOld) {
			return err
		}
		plan.Checked(err != io.EOF)
		return nil
	}
	options.PageBytes, options.Pacer, options.ReadAhead = pacer.PageBytes(), pacer, true
	piece := &piece{Iterator: storedRows{bulk.Export(ctx, t.ranges, options)}, room: partBytes}
	defer piece.Close() //nolint:errcheck // never fails
	parts, err := t.Backup.WriteParts(ctx, t.timeline, task.Span, task.At, piece)
	if err != nil {
		return err
	}
	if piece.end != nil {
		parts[len(parts)-1].Span.End = piece.end
	}
	if parts[0].Rows > 0 {
		if _, err := t.Backup.WriteDraft(ctx, t.timeline, parts); err != nil {
			return err
		}
	}
	plan.Exported(parts)
	return nil
}

// piece yields the first rows of an export: as many as fill a part, or those that came before
// garbage collection passed its timestamp. A slow export therefore always makes progress.
type piece struct {
	rows.Iterator
	room int
	last []byte // the last key that was yielded
	end  []byte // where the span that the rows cover ends, if the export was cut short
}

func (p *piece) Next() (rows.Row, error) {
	row, err := p.Iterator.Next()
	switch {
	case err == nil && p.room <= 0:
		p.end = bytes.Clone(row.Key)
		return rows.Row{}, io.EOF
	case errors.Is(err, client.ErrTooOld) && p.last != nil:
		p.end = append(p.last, 0)
		return rows.Row{}, io.EOF
	case err == nil:
		p.room -= len(row.Key) + len(row.Value) + encodedOverhead
		p.last = append(p.last[:0], row.Key...)
	}
	return row, err
}
