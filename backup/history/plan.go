package history

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sort"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// This file chooses the objects from which a state is built, and avoids the damaged ones.
//
// A part holds the state of its span at its own timestamp, whichever base backup lists it. That
// part and the span's log since then give the state at any later moment. Each span therefore takes
// the newest intact part that covers it. An older one is never better, because it needs the same
// log and more.

// plan lists the objects that give a state, and what they cannot give.
type plan struct {
	pieces []piece // tile all keys, in order
	logs   []source
	losses []Loss
}

// piece is a span, and the part that holds its state. The part may be wider.
type piece struct {
	span format.Span
	part *format.Part
}

// partAt returns the part that holds a key.
func (p *plan) partAt(key []byte) *format.Part {
	return p.pieces[sort.Search(len(p.pieces), func(i int) bool {
		return bytes.Compare(p.pieces[i].span.End, key) > 0
	})].part
}

// parts returns the objects that may have rows in the set.
func (p *plan) parts(set spanSet) (list []source) {
	for _, c := range p.pieces {
		if c.part.Rows > 0 && set.overlaps(c.span) {
			list = append(list, source{Object: c.part.Object, part: c.part, span: c.span})
		}
	}
	return list
}

// take adds a piece for each overlap of a part with the pending spans, and returns what remains.
func (p *plan) take(part *format.Part, pending spanSet) spanSet {
	for _, span := range pending.within(part.Span) {
		p.pieces = append(p.pieces, piece{span, part})
	}
	return pending.without(part.Span)
}

// planner makes plans for one timeline, and remembers the damage that it has met.
type planner struct {
	backup   *format.Backup
	timeline *Timeline
	// partial is set while the timeline lists only the log since one base backup.
	partial bool
	salvage bool // see Options.Salvage

	manifests map[format.Name][]format.Part
	bad       map[format.Name]error
	damage    []error // the values of bad, in the order in which they were found
}

func newPlanner(b *format.Backup, t *Timeline) *planner {
	return &planner{
		backup: b, timeline: t,
		manifests: map[format.Name][]format.Part{}, bad: map[format.Name]error{},
	}
}

// note records an error that names a damaged object, and returns any other. A failure of the target
// says nothing about the object, and must never shorten a state.
func (p *planner) note(err error) error {
	e, ok := errors.AsType[*format.DamageError](err)
	if !ok {
		return err
	}
	name, ok := format.ParseName(e.Name)
	if !ok {
		return err
	}
	if p.bad[name] == nil {
		p.bad[name], p.damage = e, append(p.damage, e)
	}
	return nil
}

// manifest returns the parts that an object lists, or none if it is damaged.
func (p *planner) manifest(ctx context.Context, o format.Object) ([]format.Part, error) {
	if parts, known := p.manifests[o.Name]; known || p.bad[o.Name] != nil {
		return parts, nil
	}
	parts, err := p.backup.ReadManifest(ctx, o)
	if err == nil {
		p.manifests[o.Name] = parts
	}
	return parts, p.note(err)
}

// flawed reports whether an object, or a part that it lists, is known to be damaged.
func (p *planner) flawed(o format.Object) bool {
	return p.bad[o.Name] != nil || slices.ContainsFunc(p.manifests[o.Name],
		func(part format.Part) bool { return p.bad[part.Object.Name] != nil })
}

// plan returns a plan that uses no object that is known to be damaged. It reads the manifests.
func (p *planner) plan(ctx context.Context, at hlc.Timestamp, set spanSet) (_ *plan, err error) {
	for { // ends, because each repetition has found another damaged object
		known := len(p.damage)
		if p.partial && known > 0 {
			if p.timeline, err = loadTimeline(ctx, p.backup, p.timeline.ID, wholeLog); err != nil {
				return nil, err
			}
			p.partial = false
		}
		result := &plan{}
		if err := p.planParts(ctx, result, at, set); err != nil {
			return nil, err
		}
		if err := p.planLog(ctx, result, at, set); err != nil || len(p.damage) == known {
			return result, err
		}
	}
}

func (p *planner) planParts(ctx context.Context, into *plan, at hlc.Timestamp, set spanSet) error {
	pending, logStart := newSpanSet(), min(hlc.Timestamp(p.timeline.ID), at)
	for _, base := range slices.Backward(p.timeline.Bases) {
		if len(pending) == 0 || base.To > at || base.Missing && base.Expired != 0 {
			continue
		}
		if base.Expired == 0 && at <= p.timeline.promised(base) {
			logStart = base.From
		}
		parts, err := p.manifest(ctx, base.Object)
		if err != nil {
			return err
		}
		for i, part := range parts {
			if p.bad[part.Object.Name] == nil && !(part.Missing && p.salvage) {
				pending = into.take(&parts[i], pending)
			}
		}
	}
	pending, err := p.takeUnlisted(ctx, into, at, pending)
	for _, span := range pending {
		into.pieces = append(into.pieces, piece{span, &format.Part{Timestamp: logStart}})
		for _, lost := range set.within(span) {
			into.losses = append(into.losses, Loss{Span: lost, To: logStart})
		}
	}
	slices.SortFunc(into.pieces, func(a, b piece) int {
		return bytes.Compare(a.span.Start, b.span.Start)
	})
	return err
}

// planLog adds the log that the pieces need. A hole matters only to the pieces that are older than
// its end.
func (p *planner) planLog(ctx context.Context, into *plan, at hlc.Timestamp, set spanSet) error {
	from := at
	for _, c := range into.pieces {
		if set.overlaps(c.span) {
			from = min(from, c.part.Timestamp)
		}
	}
	logs, holes, err := p.logSources(ctx, from, at, set)
	into.logs = logs
	for _, hole := range holes {
		var older []format.Span
		for _, c := range into.pieces {
			if c.part.Timestamp < hole.To {
				older = append(older, set.within(c.span.Intersect(hole.Span))...)
			}
		}
		if len(older) == 0 {
			continue
		}
		for _, hole.Span = range newSpanSet(older...) {
			into.losses = append(into.losses, hole)
		}
	}
	return err
}

// logSources returns the objects that hold the versions in (from, to], oldest first, and what they
// lack. Log files may overlap, so it prefers the flawless ones, and then fills their holes with the
// intact parts of the others.
func (p *planner) logSources(
	ctx context.Context, from, to hlc.Timestamp, set spanSet,
) (list []source, lost []Loss, err error) {
	links, holes := p.timeline.withoutLogs(p.flawed).cover(from, to)
	readable := p.timeline.withoutLogs(func(o format.Object) bool { return p.bad[o.Name] != nil })
	for _, hole := range holes {
		more, remaining := readable.cover(hole.From, hole.To)
		links, lost = append(links, more...), append(lost, remaining...)
	}
	if list, err = p.unlistedLogParts(ctx, lost); err != nil {
		return nil, nil, err
	}
	for _, l := range links {
		sources := []source{{Object: l.file, span: format.AllKeys()}}
		if l.file.Kind == format.KindLogManifest {
			parts, err := p.manifest(ctx, l.file)
			if err != nil {
				return nil, nil, err
			}
			if parts != nil {
				sources = partSources(parts, set)
			}
		}
		for _, s := range sources {
			if s.after, s.upto = l.after, l.upto; p.bad[s.Name] == nil {
				list = append(list, s)
			} else {
				lost = append(lost, Loss{s.span, l.after, l.upto, p.bad[s.Name]})
			}
		}
	}
	slices.SortStableFunc(list, func(a, b source) int { return cmp.Compare(a.upto, b.upto) })
	return list, lost, nil
}

// cover is like chain, but continues after each hole.
func (t *Timeline) cover(from, to hlc.Timestamp) (links []link, holes []Loss) {
	for {
		more, err := t.chain(from, to)
		hole, found := errors.AsType[*HoleError](err)
		if !found {
			return append(links, more...), holes
		}
		more, _ = t.chain(from, hole.From) // whole, because that was the first hole
		links, from = append(links, more...), hole.To
		holes = append(holes, Loss{format.AllKeys(), hole.From, min(hole.To, to), hole})
	}
}

// withoutLogs returns the timeline without some log files. It keeps the checkpoint.
func (t *Timeline) withoutLogs(drop func(format.Object) bool) *Timeline {
	rest := *t
	if slices.ContainsFunc(t.Logs, drop) {
		rest.Logs = slices.DeleteFunc(slices.Clone(t.Logs), drop)
		rest.index()
	}
	return &rest
}

// neededManifests returns the listed manifests on which a restorable moment depends.
func (t *Timeline) neededManifests() (list []format.Object) {
	for _, base := range t.Bases {
		if base.Expired == 0 && !base.Missing {
			list = append(list, base.Object)
		}
	}
	for _, o := range t.Logs {
		if o.Kind == format.KindLogManifest && t.needs(o) {
			list = append(list, o)
		}
	}
	return list
}

// intact returns the timeline without the flawed log files, and without the flawed base backups
// that earlier ones cannot complete.
func (p *planner) intact(ctx context.Context) (*Timeline, error) {
	if len(p.damage) == 0 {
		return p.timeline, nil
	}
	for _, o := range p.timeline.neededManifests() {
		if _, err := p.manifest(ctx, o); err != nil {
			return nil, err
		}
	}
	t := p.timeline.withoutLogs(p.flawed)
	t.Bases = slices.Clone(t.Bases)
	for i, base := range t.Bases {
		if p.flawed(base.Object) {
			plan, err := p.plan(ctx, base.To, newSpanSet())
			if err != nil {
				return nil, err
			}
			t.Bases[i].Missing = len(plan.losses) > 0 || p.bad[base.Name] != nil
		}
	}
	return t, nil
}
