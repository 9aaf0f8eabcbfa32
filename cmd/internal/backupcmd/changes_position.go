package backupcmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// A position is the backup's ID, the timeline and the version. Those of one timeline sort as text.
const positionFormat = "%16s-%016x-%019d"

// printPosition advances the feed. The writer keeps an error until it is flushed.
func (f *feed) printPosition(at hlc.Timestamp) {
	t := &f.tail
	t.At = at
	fmt.Fprintf(f.out, `{"position":"`+positionFormat+"\"}\n",
		t.Backup.ID(), uint64(t.Timeline), uint64(at))
}

// seek sets the timeline and the position from --after.
func (f *feed) seek(ctx context.Context) (err error) {
	t := &f.tail
	if id, _, ok := strings.Cut(f.after, "-"); ok && len(id) == len(t.Backup.ID()) {
		var timeline, at uint64
		_, _ = fmt.Sscanf(f.after, positionFormat, &id, &timeline, &at) // checked by printing it
		switch {
		case fmt.Sprintf(positionFormat, id, timeline, at) != f.after:
			return cli.Usagef("--after %q is not a whole position: pass it as it was printed", f.after)
		case id != t.Backup.ID():
			return fmt.Errorf("the position belongs to another backup than the one in %v: check --backup, or start again with --first-copy", t.Backup.Target())
		}
		t.Timeline, t.At = format.Timeline(timeline), hlc.Timestamp(at)
		return nil
	}
	if f.after != "" {
		if t.At, err = cli.ParseTimestamp(f.after, time.Now()); err != nil {
			return cli.Usagef("%s", strings.Replace(err.Error(), "--at", "--after", 1))
		}
	}
	if err := f.chooseTimeline(ctx); err != nil {
		return err
	}
	promotions, err := t.Backup.Promotions(ctx)
	at := promotions[t.Timeline]
	t.PastPromotion = at != 0 && t.At >= at && !f.follow
	if t.PastPromotion {
		f.app.Logf("a standby took over at version %d, and lacks these changes", uint64(at))
	}
	return err
}

// chooseTimeline finds the only timeline whose log has a version, or else starts at the newest.
func (f *feed) chooseTimeline(ctx context.Context) error {
	t := &f.tail
	catalog, err := history.Load(ctx, t.Backup)
	if err != nil {
		return err
	}
	lines := slices.DeleteFunc(catalog.Timelines,
		func(line *history.Timeline) bool { return len(line.Logs) == 0 })
	if len(lines) == 0 {
		return fmt.Errorf("%w: it has no log yet; start flotilla backup run", history.ErrNotCovered)
	}
	newest := lines[len(lines)-1]
	if t.At == 0 && len(lines) > 1 {
		f.app.Logf("warning: older timelines are left out; --timeline selects one")
	}
	t.At = cmp.Or(t.At, newest.Logs[0].From)
	for _, line := range lines {
		if t.At < line.Logs[0].From || t.At > line.Checkpoint && line != newest {
			continue
		}
		if t.Timeline != 0 {
			return fmt.Errorf("%w: timelines %v and %v both have that moment; choose one with --timeline", history.ErrForked, t.Timeline, line.ID)
		}
		t.Timeline = line.ID
	}
	if from := newest.Logs[0].From; t.Timeline == 0 {
		return fmt.Errorf("%w: its log begins at %s (--after-version %d); start there, or with --first-copy", history.ErrNotCovered, restore.FormatTime(from), uint64(from))
	}
	return nil
}
