package format

import "context"

const (
	clockPrefix = "note-clock-"
	stepPrefix  = "note-step-"
)

// Clock notes how the cluster time, in which timestamps and expiries are stored, relates to the
// time of day. The one with the highest Sequence applies. Times are in milliseconds.
type Clock struct {
	Sequence  uint64
	Skew      int64 // the cluster time minus the system clocks
	Corrected int64 // the cluster time of its last correction, or 0
}

// String returns the note's name in the target.
func (c Clock) String() string {
	return noteName(clockPrefix, noteFields{c.Sequence, uint64(c.Skew), uint64(c.Corrected)})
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
		last = Clock{n[0], int64(n[1]), int64(n[2])}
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
