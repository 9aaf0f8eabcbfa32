package history

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const (
	// DefaultGrace is the default of Retention.Grace.
	DefaultGrace = 24 * time.Hour
	// parallelDeletes is the number of deletions in flight.
	parallelDeletes = 16
)

// Retention says what Prune keeps. Ages count back from the newest verified base backup.
type Retention struct {
	// Keep is the period in which every moment stays restorable. It must be positive.
	Keep time.Duration
	// Weekly is the number of older base backups to keep, the first of each week (from Monday, in
	// UTC). Each restores a single moment.
	Weekly int
	// Grace is the time between giving up a moment and deleting its objects, in which a running
	// restore can finish. It also protects the parts of a base backup in progress. 0 means
	// DefaultGrace.
	Grace time.Duration
}

// Pruned says what Prune did.
type Pruned struct {
	Expired, Trimmed int   // base backups that were marked
	Objects, Bytes   int64 // deleted
}

// Prune applies a retention policy. It does nothing until a base backup has been verified, and
// fails if an object of the newest verified one is missing.
//
// It needs no lock, and may be interrupted at any step. It first marks the base backups that it
// gives up, which hides their moments from new readers. It deletes them in a later call, once the
// grace period has passed: manifests first, and then whatever no remaining manifest needs. So every
// moment that Find offers is complete at all times, and the next call removes any leftovers.
func Prune(ctx context.Context, b *format.Backup, r Retention) (Pruned, error) {
	r.Grace = cmp.Or(r.Grace, DefaultGrace)
	p, err := newPruner(ctx, b, r)
	if p == nil {
		return Pruned{}, err
	}
	err = p.run(ctx)
	return p.result, err
}

// Reclaim is Prune for a full target, where the log cannot advance and a mark may not fit. It
// counts ages from now, and grants no grace period, so a running restore of a moment outside the
// retention may fail. The newest verified base backup and its log always stay.
//
// It also deletes the parts of unfinished log files that end at or before abandoned.
func Reclaim(
	ctx context.Context, b *format.Backup, r Retention, now, abandoned hlc.Timestamp,
) (Pruned, error) {
	r.Grace = 0
	p, err := newPruner(ctx, b, r)
	if p == nil {
		return Pruned{}, err
	}
	p.cutoff, p.abandoned = before(now, r.Keep), abandoned
	weekly := p.weekly()
	for _, t := range p.timelines {
		old := p.superseded(t)
		for i := range old {
			if !weekly[old[i].Name] && old[i].Expired == 0 {
				old[i].Expired = p.now
				p.result.Expired++
			}
		}
		if err := p.sweep(ctx, t); err != nil {
			return p.result, err
		}
	}
	err = p.run(ctx) // the marks of the weekly base backups may fit by now
	return p.result, err
}

type pruner struct {
	Retention
	backup    *format.Backup
	timelines []*Timeline // up to that of the anchor
	forks     []format.Fork
	anchor    Base // the newest verified base backup
	now       hlc.Timestamp
	cutoff    hlc.Timestamp // the first moment that must stay restorable
	abandoned hlc.Timestamp // see Reclaim
	result    Pruned
}

// newPruner returns nil if nothing may be deleted.
func newPruner(ctx context.Context, b *format.Backup, r Retention) (*pruner, error) {
	if r.Keep <= 0 || r.Weekly < 0 || r.Grace < 0 {
		return nil, fmt.Errorf("invalid retention %+v", r)
	}
	c, err := Load(ctx, b)
	if err != nil {
		return nil, err
	}
	p := &pruner{backup: b, Retention: r, forks: c.Forks}
	for i, t := range c.Timelines {
		for _, base := range t.Bases {
			if base.Verified != 0 && base.continuous() {
				// Newer timelines are left alone, because nothing in them has been verified.
				p.timelines, p.anchor = c.Timelines[:i+1], base
			}
		}
	}
	if p.timelines == nil {
		return nil, nil
	}
	p.now = max(c.Timelines[len(c.Timelines)-1].Checkpoint, p.anchor.Verified)
	p.cutoff = before(p.anchor.To, p.Keep)
	// All else may be deleted, so the anchor must be intact, and must not be that of a clone.
	t := p.timelines[len(p.timelines)-1]
	if _, _, err := t.checkPresent(ctx, b, p.anchor.Object, p.anchor.To); err != nil {
		return nil, fmt.Errorf("not pruning, because the newest verified base backup cannot be restored: %w", err)
	}
	if err := c.Ambiguous(t, hlc.Timestamp(t.ID)); err != nil {
		return nil, fmt.Errorf("not pruning, because %w", ErrForked)
	}
	return p, nil
}

func (p *pruner) run(ctx context.Context) error {
	err := p.mark(ctx)
	for _, t := range p.timelines {
		if err == nil {
			err = p.sweep(ctx, t)
		}
	}
	for _, f := range p.forks {
		if err == nil && f.End < before(p.anchor.To, p.Keep) {
			err = p.backup.Target().Delete(ctx, f.String())
		}
	}
	if err != nil {
		return err
	}
	return p.sweepLoads(ctx)
}

// sweepLoads deletes the notes of the loads that ended before the first restorable moment.
func (p *pruner) sweepLoads(ctx context.Context) error {
	first := p.anchor.To
	for _, t := range p.timelines {
		for _, base := range t.Bases {
			if base.Expired == 0 {
				first = min(first, base.To)
			}
		}
	}
	notes, err := p.backup.Loads(ctx)
	obsolete := 0
	for i, n := range notes {
		if n.To != 0 && n.To <= first {
			obsolete = i + 1
		}
	}
	for i := 0; i < obsolete && err == nil; i++ {
		err = p.backup.Target().Delete(ctx, notes[i].String())
	}
	return err
}

// superseded returns the base backups that no moment within Keep needs, oldest first.
func (p *pruner) superseded(t *Timeline) []Base {
	if t.ID != p.anchor.Timeline && t.Checkpoint < p.cutoff {
		return t.Bases
	}
	for i, base := range slices.Backward(t.Bases) {
		if base.To <= p.cutoff && base.Verified != 0 && base.continuous() && t.usable(base) {
			return t.Bases[:i]
		}
	}
	return nil
}

// weekOf numbers the weeks, which begin on Monday in UTC.
func weekOf(ts hlc.Timestamp) int64 {
	const day = int64(24 * time.Hour / time.Millisecond)
	return (ts.Wall() + 3*day) / (7 * day) // the epoch was a Thursday
}

// weekly chooses the superseded base backups to keep. It takes the first of each week, because that
// choice does not change as more are superseded. A verified one replaces one that is not.
func (p *pruner) weekly() map[format.Name]bool {
	chosen := map[int64]Base{}
	var weeks []int64
	for _, t := range p.timelines {
		for _, base := range p.superseded(t) {
			week := weekOf(base.To)
			old, ok := chosen[week]
			if !t.usable(base) || ok && (old.Verified != 0 || base.Verified == 0) {
				continue
			}
			if chosen[week] = base; !ok {
				weeks = append(weeks, week)
			}
		}
	}
	slices.Sort(weeks)
	keep := map[format.Name]bool{}
	for _, week := range weeks[max(len(weeks)-p.Weekly, 0):] {
		keep[chosen[week].Name] = true
	}
	return keep
}

// mark gives up the superseded base backups, oldest first. A base backup without such a mark is
// therefore never followed by one that has given up its log.
func (p *pruner) mark(ctx context.Context) error {
	weekly := p.weekly()
	for _, t := range p.timelines {
		old := p.superseded(t)
		for i := range old {
			base := &old[i]
			m := format.Mark{Base: base.Name, State: format.Expired, At: p.now}
			count := &p.result.Expired
			if weekly[base.Name] {
				m.State, count = format.Trimmed, &p.result.Trimmed
			}
			if base.Expired != 0 || m.State == format.Trimmed && base.Trimmed != 0 {
				continue
			}
			if err := p.backup.WriteMark(ctx, m); err != nil {
				return err
			}
			base.add(m)
			*count++
		}
	}
	return nil
}

// elapsed reports whether a mark exists and its grace period has passed.
func (p *pruner) elapsed(mark hlc.Timestamp) bool {
	return mark != 0 && (p.Grace == 0 || mark < before(p.now, p.Grace))
}

// sweep deletes the objects of a timeline that are past their grace period.
func (p *pruner) sweep(ctx context.Context, t *Timeline) error {
	var kept []Base
	for _, base := range t.Bases {
		if !p.elapsed(base.Expired) {
			kept = append(kept, base)
		} else if err := p.deleteBase(ctx, base); err != nil {
			return err
		}
	}
	// An object that nothing refers to may belong to a base backup in progress. That one began
	// after the anchor did, or shortly before if two agents overlapped.
	horizon := before(p.anchor.From, p.Grace)
	var manifests, unused []format.Object
	for _, base := range kept {
		manifests = append(manifests, base.Object)
	}
	logs := t.Logs[:0]
	for _, file := range t.Logs {
		needed := file.To >= horizon || slices.ContainsFunc(kept, func(base Base) bool {
			return file.To > base.From && (file.From < base.To || !p.elapsed(base.Trimmed))
		})
		if !needed {
			unused = append(unused, file)
		} else if logs = append(logs, file); file.Kind == format.KindLogManifest {
			manifests = append(manifests, file)
		}
	}
	t.Bases, t.Logs = kept, logs
	t.index()
	drafts, err := p.backup.Drafts(ctx, t.ID)
	if err != nil {
		return err
	}
	for _, draft := range drafts {
		if draft.To < horizon {
			unused = append(unused, draft)
		}
	}
	if err := p.deleteAll(ctx, unused); err != nil {
		return err
	}
	parts, err := p.unusedParts(ctx, t.ID, manifests, horizon)
	if err != nil {
		return err
	}
	return p.deleteAll(ctx, parts)
}

// deleteBase deletes the marks that restrict a base backup after its manifest, and the others
// before it. What an interruption leaves then neither looks damaged nor promises too much.
func (p *pruner) deleteBase(ctx context.Context, base Base) error {
	marks := map[format.State][]string{}
	for _, m := range base.marks {
		marks[m.State] = append(marks[m.State], m.String())
	}
	for _, name := range slices.Concat(marks[format.Verified], []string{base.String()},
		marks[format.Mismatched], marks[format.Trimmed], marks[format.Expired]) {
		if err := p.backup.Target().Delete(ctx, name); err != nil {
			return fmt.Errorf("delete %s: %w", name, err)
		}
		p.result.Objects++
	}
	p.result.Bytes += base.Size
	return nil
}

// unusedParts returns the parts from before the horizon that none of the manifests lists.
func (p *pruner) unusedParts(
	ctx context.Context, id format.Timeline, manifests []format.Object, horizon hlc.Timestamp,
) ([]format.Object, error) {
	used := map[format.Name]bool{}
	var unknown hlc.Timestamp // parts up to here may belong to a manifest that cannot be read
	for _, o := range manifests {
		parts, err := p.backup.ReadManifest(ctx, o)
		if errors.Is(err, format.ErrDamaged) {
			unknown = max(unknown, o.To) // it may yet be recovered from a copy
		} else if err != nil {
			return nil, err
		}
		for _, part := range parts {
			used[part.Object.Name] = true
		}
	}
	listed, err := p.backup.Parts(ctx, id)
	return slices.DeleteFunc(listed, func(o format.Object) bool {
		abandoned := o.Kind == format.KindLogPart && o.To <= p.abandoned
		return used[o.Name] || o.To >= horizon && !abandoned || o.To <= unknown
	}), err
}

func (p *pruner) deleteAll(ctx context.Context, objects []format.Object) error {
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(parallelDeletes)
	var size int64
	for _, o := range objects {
		if running.Err() != nil {
			break
		}
		size += o.Size
		group.Go(func() error {
			if err := p.backup.Target().Delete(running, o.String()); err != nil {
				return fmt.Errorf("delete %v: %w", o.Name, err)
			}
			return nil
		})
	}
	if err := cmp.Or(group.Wait(), ctx.Err()); err != nil {
		return err
	}
	p.result.Objects, p.result.Bytes = p.result.Objects+int64(len(objects)), p.result.Bytes+size
	return nil
}
