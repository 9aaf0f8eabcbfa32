package format

import (
	"context"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const (
	clockPrefix = "note-clock-"
	doubtPrefix = "note-doubt-"
	stepPrefix  = "note-step-"
)

// Clock notes how the cluster time, in which timestamps and expiries are stored, relates to the
// time of day. The one with the highest Sequence applies.
//
// Since and Doubts are separate notes with the same Sequence. Release 0.4.0 neither reads nor
// writes those, and without them all times before a correction are in doubt.
type Clock struct {
	Sequence uint64
	hlc.TimeOfDay
}

// String returns the note's name in the target.
func (c Clock) String() string {
	return noteName(clockPrefix, noteFields{c.Sequence, uint64(c.Skew), uint64(c.Corrected)})
}

// doubtNote is a period of a Clock.
type doubtNote noteFields

func (d doubtNote) String() string { return noteName(doubtPrefix, noteFields(d)) }

func (c Clock) doubtNotes() (notes []doubtNote) {
	for from, to := range c.Doubts.All() {
		notes = append(notes, doubtNote{c.Sequence, uint64(from), uint64(to)})
	}
	if c.Since != 0 {
		notes = append(notes, doubtNote{c.Sequence, uint64(c.Since)})
	}
	return notes
}

// ReplaceClock stores the successor of old, the note that applies.
func (b *Backup) ReplaceClock(ctx context.Context, old Clock, t hlc.TimeOfDay) error {
	next := Clock{Sequence: old.Sequence + 1, TimeOfDay: t}
	for _, note := range next.doubtNotes() { // first, so that next is complete once it applies
		if err := b.WriteNote(ctx, note); err != nil {
			return err
		}
	}
	if err := b.WriteNote(ctx, next); err != nil || old.Sequence == 0 {
		return err
	}
	// Notes that cannot be deleted are ignored.
	_ = b.target.Delete(ctx, old.String())
	for _, note := range old.doubtNotes() {
		_ = b.target.Delete(ctx, note.String())
	}
	return nil
}

// Step notes that the cluster time jumped forward. Times are in milliseconds.
type Step struct{ To, By int64 }

// String returns the note's name in the target.
func (s Step) String() string {
	return noteName(stepPrefix, noteFields{uint64(s.To), uint64(s.By)})
}

// Clock returns the note that applies, or the zero value.
func (b *Backup) Clock(ctx context.Context) (last Clock, err error) {
	err = b.listNotes(ctx, clockPrefix, func(n noteFields) {
		last.Sequence, last.Skew, last.Corrected = n[0], int64(n[1]), int64(n[2])
	})
	if err != nil || last.Sequence == 0 {
		return last, err
	}
	err = b.listNotes(ctx, doubtPrefix, func(n noteFields) {
		switch {
		case n[0] != last.Sequence:
		case n[2] != 0:
			last.Doubts = last.Doubts.Union(hlc.Periods{int64(n[1]), int64(n[2])})
		case last.Since == 0:
			last.Since = int64(n[1])
		}
	})
	return last, err
}

// Steps has the size of each step, by its target.
type Steps map[int64]int64

// Unnoted combines the steps that s lacks into one, given the cluster's last target and the total
// of all its steps. Placing them at the last target can only delay expiries.
func (s Steps) Unnoted(target, total int64) (_ Step, ok bool) {
	for to, by := range s {
		if to != target {
			total -= by
		}
	}
	return Step{To: target, By: total}, total > s[target]
}

// Steps returns the steps that were noted.
func (b *Backup) Steps(ctx context.Context) (Steps, error) {
	steps := Steps{}
	err := b.listNotes(ctx, stepPrefix, func(n noteFields) { steps[int64(n[0])] = int64(n[1]) })
	return steps, err
}
