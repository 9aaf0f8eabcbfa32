package format

import (
	"context"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const demotionPrefix = "note-demoted-"

// Demotion notes that a primary has gone offline for a promotion, with no write above Last.
type Demotion struct {
	Timeline        Timeline
	Promotion, Last hlc.Timestamp
}

// String returns the note's name in the target.
func (d Demotion) String() string {
	fields := noteFields{uint64(d.Timeline), uint64(d.Promotion), uint64(d.Last)}
	return noteName(demotionPrefix, fields)
}

// DemotedAt returns the version above which a timeline's cluster accepted no write after a
// promotion, or 0 if there is no note of that.
func (b *Backup) DemotedAt(
	ctx context.Context, t Timeline, promotion hlc.Timestamp,
) (last hlc.Timestamp, err error) {
	err = b.listNotes(ctx, demotionPrefix, func(n noteFields) {
		if Timeline(n[0]) == t && hlc.Timestamp(n[1]) >= promotion {
			last = max(last, hlc.Timestamp(n[2]))
		}
	})
	return last, err
}
