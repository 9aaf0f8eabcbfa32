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

// StepTo returns the step that a later report of the last correction implies, if any.
func (c Clock) StepTo(corrected int64) (_ Step, ok bool) {
	return Step{To: corrected, By: -c.Skew}, c.Skew < 0 && corrected > c.Corrected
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

// Steps returns the size of each step, by its target.
func (b *Backup) Steps(ctx context.Context) (map[int64]int64, error) {
	steps := map[int64]int64{}
	err := b.listNotes(ctx, stepPrefix, func(n noteFields) { steps[int64(n[0])] = int64(n[1]) })
	return steps, err
}
