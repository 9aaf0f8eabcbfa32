package format

import (
	"context"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const overwritePrefix = "note-overwrite-"

// Overwrite notes that the backup's cluster has become a standby, so that its states up to End are
// outdated. Like a Fork, it only stops readers, and needs no MAC.
type Overwrite struct {
	// Timeline was the cluster's last.
	Timeline Timeline
	End      hlc.Timestamp
	// Drill is set if the timeline holds a drill, which the agents of release 0.5.0 store.
	Drill bool
}

// String returns the note's name in the target.
func (o Overwrite) String() string {
	n := noteFields{uint64(o.Timeline), uint64(o.End)}
	if o.Drill {
		n[2] = 1
	}
	return noteName(overwritePrefix, n)
}

// EndsInOverwrite reports whether an Overwrite names a timeline as its cluster's last.
func (b *Backup) EndsInOverwrite(ctx context.Context, t Timeline) (found bool, err error) {
	err = b.listNotes(ctx, overwritePrefix,
		func(n noteFields) { found = found || t == Timeline(n[0]) })
	return found, err
}

// Overwritten reports whether an Overwrite covers a state, and whether that state is a drill's.
func (b *Backup) Overwritten(
	ctx context.Context, t Timeline, at hlc.Timestamp,
) (outdated, drill bool, err error) {
	err = b.listNotes(ctx, overwritePrefix, func(n noteFields) {
		if t <= Timeline(n[0]) && at <= hlc.Timestamp(n[1]) {
			outdated, drill = true, drill || t == Timeline(n[0]) && n[2] == 1
		}
	})
	return outdated, drill, err
}
