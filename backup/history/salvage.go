package history

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// Loss describes what no intact object holds: the writes and deletions in (From, To] to the keys in
// Span. From is 0 if the span has no intact part. A key that was written after To is not affected.
type Loss struct {
	Span     format.Span
	From, To hlc.Timestamp

	cause error // set for a loss in the log
}

// LossError reports that the intact objects do not give all of a state. It matches
// format.ErrDamaged.
type LossError struct {
	// Before is the last moment before the first loss in the log. It is 0 if that moment is known
	// not to be restorable either.
	Before hlc.Timestamp

	cause error
}

// Error implements error.
func (e *LossError) Error() string { return e.cause.Error() }

// Unwrap returns a *format.DamageError or a *HoleError.
func (e *LossError) Unwrap() error { return e.cause }

// refuse returns a *LossError if there are losses, unless this is a salvage.
func (p *planner) refuse(losses []Loss) error {
	if len(losses) == 0 || p.salvage {
		return nil
	}
	e := &LossError{Before: hlc.MaxTimestamp, cause: format.ErrDamaged}
	for _, l := range losses {
		if e.Before = min(e.Before, l.From); l.cause != nil {
			e.cause = l.cause
		}
	}
	if len(p.damage) > 0 { // a damaged log file leaves a hole too, but is not missing
		e.cause = p.damage[len(p.damage)-1]
	}
	if !slices.ContainsFunc(p.timeline.Bases, func(b Base) bool {
		return b.Expired == 0 && b.To <= e.Before && e.Before <= p.timeline.promised(b)
	}) {
		e.Before = 0
	}
	return e
}

// BeforeLoss reads the log that a snapshot needs, and returns the snapshot if that is intact.
// Otherwise it returns the last moment before the loss, and says so in Snapshot.Doubt. It suits
// callers that report the loss after Snapshot.At.
func (s *Snapshot) BeforeLoss(ctx context.Context) (*Snapshot, error) {
	err := s.checkLog(ctx)
	loss, ok := errors.AsType[*LossError](err)
	if !ok || loss.Before == 0 {
		return s, err
	}
	doubt := s.Doubt // a view of one timeline shows no forks
	if s, err = Find(ctx, s.backup.WithTimeline(s.Timeline), loss.Before); err != nil {
		return nil, loss
	}
	s.Doubt = strings.TrimSuffix(fmt.Sprintf("the backup is used only up to %s, and flotilla restore --salvage can read its later writes: %v; %s", timeOf(s.At), loss, doubt), "; ")
	return s, nil
}

// checkLog makes the checks of Find, and also those of the log's hashes.
func (s *Snapshot) checkLog(ctx context.Context) error {
	for p, checked := s.planner(), map[format.Name]bool{}; ; { // each repetition checks more
		plan, err := p.plan(ctx, s.At, newSpanSet())
		if err != nil {
			return err
		}
		logs := slices.DeleteFunc(plan.logs, func(l source) bool { return checked[l.Name] })
		if len(logs) == 0 {
			return p.refuse(plan.losses)
		}
		err = fetchAll(ctx, s.backup, logs, func(d *download) error {
			checked[d.Name] = true
			return p.note(d.err)
		})
		if err != nil {
			return err
		}
	}
}

// LocateWithoutBase returns a snapshot for a salvage of a backup that shows no trace of a manifest,
// or nil if the backup has one or is empty.
func LocateWithoutBase(ctx context.Context, b *format.Backup, at hlc.Timestamp) (*Snapshot, error) {
	c, err := Load(ctx, b)
	if err != nil || len(c.Timelines) == 0 ||
		slices.ContainsFunc(c.Timelines, func(t *Timeline) bool { return len(t.Bases) > 0 }) {
		return nil, err
	}
	t := c.Timelines[len(c.Timelines)-1]
	parts, err := b.Parts(ctx, t.ID)
	end := t.Checkpoint
	for _, o := range parts {
		end = max(end, o.To)
	}
	return &Snapshot{Timeline: t.ID, At: min(at, end), Checkpoint: end, backup: b, listing: t}, err
}

// unlisted returns the parts of a kind that no readable manifest lists, oldest first.
func (p *planner) unlisted(ctx context.Context, kind format.Kind) ([]format.Object, error) {
	listed := map[format.Name]bool{}
	for _, parts := range p.manifests {
		for _, part := range parts {
			listed[part.Object.Name] = true
		}
	}
	all, err := p.backup.Parts(ctx, p.timeline.ID)
	return slices.DeleteFunc(all, func(o format.Object) bool {
		return o.Kind != kind || listed[o.Name] || p.bad[o.Name] != nil
	}), err
}

// takeUnlisted salvages parts whose manifest is lost, and returns the spans that remain. Only the
// manifest had their bounds, but each holds all keys between its first row and its last.
func (p *planner) takeUnlisted(
	ctx context.Context, into *plan, at hlc.Timestamp, pending spanSet,
) (spanSet, error) {
	if !p.salvage || len(pending) == 0 {
		return pending, nil
	}
	objects, err := p.unlisted(ctx, format.KindPart)
	if err != nil {
		return nil, err
	}
	var sources []source
	for _, o := range slices.Backward(objects) {
		if o.To <= at {
			sources = append(sources, source{Object: o})
		}
	}
	err = fetchAll(ctx, p.backup, sources, func(d *download) error {
		part := &format.Part{Object: d.Object, Timestamp: d.To}
		err := d.each(p.backup, func(r rows.Row) error {
			if part.Rows++; part.Rows == 1 {
				part.Span.Start = bytes.Clone(r.Key)
			}
			part.Span.End = append(append(part.Span.End[:0], r.Key...), 0)
			part.Bytes += int64(len(r.Key) + len(r.Value))
			part.MaxValue = max(part.MaxValue, int64(len(r.Value)))
			return nil
		})
		if err == nil {
			pending = into.take(part, pending)
		}
		return p.note(err)
	})
	return pending, err
}

// unlistedLogParts salvages the parts of log files whose manifest is lost. The holes remain losses,
// because nothing says how many parts there were.
func (p *planner) unlistedLogParts(ctx context.Context, holes []Loss) (list []source, err error) {
	if !p.salvage || len(holes) == 0 {
		return nil, nil
	}
	objects, err := p.unlisted(ctx, format.KindLogPart)
	if err != nil {
		return nil, fmt.Errorf("look for parts of the lost log: %w", err)
	}
	for _, o := range objects {
		for _, hole := range holes {
			if after, upto := max(o.From, hole.From), min(o.To, hole.To); after < upto {
				list = append(list, source{Object: o, after: after, upto: upto})
			}
		}
	}
	return list, nil
}
