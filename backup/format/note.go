package format

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Notes hold what must outlive the cluster's record. As with marks, a listing reads them.
const (
	forkPrefix      = "note-fork-"
	retentionPrefix = "note-retention-"
	loadPrefix      = "note-load-"
)

// Fork notes that an agent refused to continue the backup, because its cluster had another history.
type Fork struct {
	// Timeline was the newest, and its log ended at End.
	Timeline Timeline
	// Agreed is the last moment that both histories are known to share.
	Agreed, End hlc.Timestamp
}

// String returns the note's name in the target.
func (f Fork) String() string {
	return noteName(forkPrefix, noteFields{uint64(f.Timeline), uint64(f.Agreed), uint64(f.End)})
}

// Retention notes an agent's settings. The one with the highest Sequence applies.
type Retention struct {
	Sequence uint64
	Keep     time.Duration
	Weekly   int
}

// String returns the note's name in the target.
func (r Retention) String() string {
	return noteName(retentionPrefix, noteFields{r.Sequence, uint64(r.Keep), uint64(r.Weekly)})
}

// WriteNote stores a note, such as a Fork.
func (b *Backup) WriteNote(ctx context.Context, note fmt.Stringer) error {
	return b.put(ctx, note.String(), fmt.Appendf(nil, "%v %s\n", note, b.ID()))
}

// Forks returns the notes of forks, ordered by timeline.
func (b *Backup) Forks(ctx context.Context) (list []Fork, err error) {
	if b.only != 0 {
		return nil, nil
	}
	err = b.listNotes(ctx, forkPrefix, func(n noteFields) {
		list = append(list, Fork{Timeline(n[0]), hlc.Timestamp(n[1]), hlc.Timestamp(n[2])})
	})
	return list, err
}

// Retention returns the note that applies, or the zero value.
func (b *Backup) Retention(ctx context.Context) (last Retention, err error) {
	err = b.listNotes(ctx, retentionPrefix, func(n noteFields) {
		if r := (Retention{n[0], time.Duration(n[1]), int(n[2])}); r.Keep > 0 && r.Weekly >= 0 {
			last = r
		}
	})
	return last, err
}

// IsNote reports whether a name is that of a note.
func IsNote(name string) bool {
	if _, overwrite := parseNote(overwritePrefix, name); overwrite || name == promotionProbe {
		return true
	}
	_, fork := parseNote(forkPrefix, name)
	_, retention := parseNote(retentionPrefix, name)
	_, clock := parseNote(clockPrefix, name)
	_, step := parseNote(stepPrefix, name)
	_, load := parseNote(loadPrefix, name)
	_, doubt := parseNote(doubtPrefix, name)
	_, promotion := parseNote(promotionPrefix, name)
	_, demotion := parseNote(demotionPrefix, name)
	_, revoked := parseNote(revokedPrefix, name)
	_, predecessor := parseNote(predecessorPrefix, name)
	return revoked || promotion || demotion || fork || retention || clock || doubt || step ||
		load || predecessor
}

type noteFields [3]uint64

func noteName(prefix string, n noteFields) string {
	return fmt.Sprintf("%s%016x-%016x-%016x", prefix, n[0], n[1], n[2])
}

func parseNote(prefix, name string) (n noteFields, ok bool) {
	for i, field := range strings.SplitN(strings.TrimPrefix(name, prefix), "-", len(n)) {
		n[i], _ = parseNumber(field)
	}
	return n, noteName(prefix, n) == name
}

func (b *Backup) listNotes(ctx context.Context, prefix string, add func(noteFields)) error {
	for e, err := range b.target.List(ctx, prefix, "") {
		if err != nil {
			return fmt.Errorf("list the notes: %w", err)
		}
		if n, ok := parseNote(prefix, e.Name); ok {
			add(n)
		}
	}
	return nil
}
