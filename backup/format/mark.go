package format

import (
	"bytes"
	"context"
	"fmt"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// State is what a mark says about a base backup.
type State string

// The states of a base backup. A base backup may have a mark for each.
const (
	// Verified means that its objects were intact, and that it agreed with the log.
	Verified State = "verified"
	// Mismatched means that its objects were intact, but that it disagreed with the log.
	Mismatched State = "mismatched"
	// Trimmed means that it is kept for its first moment only, without the log that follows.
	Trimmed State = "trimmed"
	// Expired means that it is about to be deleted.
	Expired State = "expired"
)

// Mark records an event in the life of a base backup. All its information is in its name, so a
// listing reads it. Marks let a reader without a cluster tell pruning from loss.
type Mark struct {
	Base  Name
	State State
	// At is the time of the event, measured by the backup's own clock, which is its checkpoint.
	At hlc.Timestamp
}

// String returns the mark's name in the target.
func (m Mark) String() string {
	return fmt.Sprintf("%s-%x.%s-%016x", m.Base.stem(dirMark), m.Base.Hash, m.State, uint64(m.At))
}

// ParseMark is the inverse of Mark.String.
func ParseMark(text string) (Mark, bool) {
	base, dir, suffix, ok := cutName(text)
	base.Kind = KindBase
	for _, state := range []State{Verified, Mismatched, Trimmed, Expired} {
		if rest, found := strings.CutPrefix(suffix, "."+string(state)+"-"); found {
			at, valid := parseNumber(rest)
			return Mark{base, state, hlc.Timestamp(at)}, ok && valid && dir == dirMark
		}
	}
	return Mark{}, false
}

func (b *Backup) markContents(m Mark) []byte { return fmt.Appendf(nil, "%v %s\n", m, b.ID()) }

// WriteMark stores a mark.
func (b *Backup) WriteMark(ctx context.Context, m Mark) error {
	return b.put(ctx, m.String(), b.markContents(m))
}

// CheckMark returns a *DamageError unless the mark was written under its name, for this backup.
func (b *Backup) CheckMark(ctx context.Context, m Mark) error {
	want := b.markContents(m)
	data, err := b.get(ctx, m.String(), int64(len(want)))
	if err == nil && !bytes.Equal(data, want) {
		return damaged(m, "its contents do not match its name")
	}
	return err
}
