package agent

import (
	"bytes"
	"slices"
	"sort"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// BaseTask is the next read of a base backup.
type BaseTask struct {
	Span format.Span
	// At is the timestamp of the read.
	At hlc.Timestamp
	// If Since is not 0, the task is to check whether the span has any stored version in
	// (Since, At], and ends with BasePlan.Checked. Otherwise it is to store the span's state at At,
	// or that of a first piece of it, and ends with BasePlan.Exported.
	Since hlc.Timestamp
}

// BasePlan decides which parts a base backup reuses and which spans it exports. Like LogWriter, it
// is a deterministic state machine without I/O.
//
// Every part must hold the state of its span at its own timestamp, because a restore applies only
// the log after the oldest of those timestamps. An exported part therefore carries the timestamp
// that its export used. A part is reused only if an export of the versions since its timestamp is
// empty, which proves that it also holds the state at the end of that interval.
type BasePlan struct {
	unchecked []format.Part // of the previous base, in key order
	changed   []format.Span // to be exported, in key order
	parts     []format.Part
	at        hlc.Timestamp // of the current task
}

// NewBasePlan returns the plan for a base backup. previous holds the parts of the preceding base in
// the same timeline, or is nil. Neighbors that both have less than smallBytes are exported again as
// one, or else the number of parts could only grow.
func NewBasePlan(previous []format.Part, smallBytes int64) *BasePlan {
	p := &BasePlan{}
	if len(previous) == 0 {
		p.changed = sections()
	}
	small := func(i int) bool { return previous[i].Bytes < smallBytes }
	mergesWithNext := func(i int) bool {
		return i >= 0 && i+1 < len(previous) && small(i) && small(i+1) &&
			!startsSection(previous[i].Span.End)
	}
	for i, part := range previous {
		if part.Missing || mergesWithNext(i-1) || mergesWithNext(i) {
			p.changed = append(p.changed, part.Span)
		} else {
			p.unchecked = append(p.unchecked, part)
		}
	}
	return p
}

// Resume adopts the parts of an interrupted attempt, before the first task. They must be from the
// same timeline, and newer than the previous base. They need no check: each keeps its timestamp,
// and the log has all changes since. Of parts that overlap, the first in key order is used.
func (p *BasePlan) Resume(stored []format.Part) {
	for _, part := range slices.SortedStableFunc(slices.Values(stored), compareParts) {
		if n := len(p.parts); n == 0 || !p.parts[n-1].Span.Overlaps(part.Span) {
			p.parts = append(p.parts, part)
		}
	}
	spans := p.changed
	p.unchecked = slices.DeleteFunc(p.unchecked, func(old format.Part) bool {
		replaced := len(p.overlapping(old.Span)) > 0
		if replaced {
			spans = append(spans, old.Span)
		}
		return replaced
	})
	p.changed = nil
	for _, rest := range spans {
		for _, part := range p.overlapping(rest) {
			p.changed = append(p.changed, format.Span{Start: rest.Start, End: part.Span.Start})
			rest.Start = part.Span.End
		}
		p.changed = append(p.changed, rest)
	}
	p.changed = slices.DeleteFunc(p.changed, format.Span.IsEmpty)
}

// overlapping returns the parts that overlap a span, while they are in key order.
func (p *BasePlan) overlapping(span format.Span) []format.Part {
	first := sort.Search(len(p.parts), func(i int) bool {
		return bytes.Compare(p.parts[i].Span.End, span.Start) > 0
	})
	end := first
	for end < len(p.parts) && p.parts[end].Span.Overlaps(span) {
		end++
	}
	return p.parts[first:end]
}

func compareParts(a, b format.Part) int { return bytes.Compare(a.Span.Start, b.Span.Start) }

// sections returns the spans of placement's records, sessions, keyspaces and user keys. No part
// crosses their bounds, because they change at very different rates and are restored separately.
func sections() []format.Span {
	bounds := []byte{
		kv.SystemPrefix, kv.SessionPrefix, kv.KeyspacePrefix, kv.UserPrefix, kv.EndPrefix,
	}
	var list []format.Span
	for i := range len(bounds) - 1 {
		list = append(list, format.Span{Start: []byte{bounds[i]}, End: []byte{bounds[i+1]}})
	}
	return list
}

func startsSection(key []byte) bool {
	return slices.ContainsFunc(sections(), func(s format.Span) bool {
		return bytes.Equal(s.Start, key)
	})
}

// Next returns the next task, or false if the base is complete. now must be a recent timestamp, not
// below the start of the timeline or any timestamp of the previous base. To retry a failed task,
// call Next again.
func (p *BasePlan) Next(now hlc.Timestamp) (BaseTask, bool) {
	p.at = now
	if len(p.unchecked) > 0 {
		part := &p.unchecked[0]
		return BaseTask{Span: part.Span, At: now, Since: part.Timestamp}, true
	}
	if len(p.changed) == 0 {
		return BaseTask{}, false
	}
	p.coalesce()
	return BaseTask{Span: p.changed[0], At: now}, true
}

// coalesce joins the first changed span with those that continue it.
func (p *BasePlan) coalesce() {
	slices.SortFunc(p.changed, func(a, b format.Span) int {
		return bytes.Compare(a.Start, b.Start)
	})
	for len(p.changed) > 1 && bytes.Equal(p.changed[0].End, p.changed[1].Start) &&
		!startsSection(p.changed[1].Start) {
		p.changed[1].Start = p.changed[0].Start
		p.changed = p.changed[1:]
	}
}

// Checked ends a check. changed must also be true if the cluster has collected the interval's
// history, since a deleted key may have left no trace.
func (p *BasePlan) Checked(changed bool) {
	part := p.unchecked[0]
	p.unchecked = p.unchecked[1:]
	if changed && !canary.On(canary.BackupReusesChanged) {
		p.changed = append(p.changed, part.Span)
		return
	}
	part.Timestamp = p.at
	p.parts = append(p.parts, part)
}

// Exported ends an export. The parts must be stored, and must tile a span that starts where the
// task's does.
func (p *BasePlan) Exported(parts []format.Part) {
	p.parts = append(p.parts, parts...)
	if p.changed[0].Start = parts[len(parts)-1].Span.End; p.changed[0].IsEmpty() {
		p.changed = p.changed[1:]
	}
}

// Parts returns the parts of the complete base backup, for format.Backup.WriteBase.
func (p *BasePlan) Parts() []format.Part {
	if canary.On(canary.BackupPartMislabelled) {
		for i := range p.parts {
			p.parts[i].Timestamp = p.at
		}
	}
	slices.SortFunc(p.parts, compareParts)
	return p.parts
}
