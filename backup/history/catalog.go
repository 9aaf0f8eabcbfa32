package history

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sort"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Catalog is a listing of a backup. It comes from names alone, so it says what the backup claims to
// hold, and not whether the objects are intact.
type Catalog struct {
	Timelines []*Timeline // oldest first
}

// Timeline is a listing of one timeline.
type Timeline struct {
	ID    format.Timeline
	Bases []Base          // ordered by To
	Logs  []format.Object // ordered by To
	// Checkpoint is where the log ends, or where the base backups show that it once ended.
	Checkpoint hlc.Timestamp

	minFrom []hlc.Timestamp // minFrom[i] is the lowest From in Logs[i:]
}

// Base is a base backup and its marks.
type Base struct {
	format.Object
	// Verified, Trimmed and Expired are the times of the latest such marks, or 0.
	Verified, Trimmed, Expired hlc.Timestamp
	// Mismatched is set if it differed from its predecessor plus the log.
	Mismatched bool
	// Missing is set if only marks are left of the base backup.
	Missing bool

	marks []format.Mark
}

// continuous reports whether the log after the base backup is meant to be kept.
func (b Base) continuous() bool { return b.Expired == 0 && b.Trimmed == 0 }

// Load lists a backup. It costs one request per 1,000 log files.
func Load(ctx context.Context, b *format.Backup) (*Catalog, error) {
	return load(ctx, b, wholeLog)
}

// LoadBases lists the base backups of one timeline, ordered by To, without listing its log.
func LoadBases(ctx context.Context, b *format.Backup, id format.Timeline) ([]Base, error) {
	// A mark is written after its manifest, so listing the marks first keeps a new base backup from
	// looking as if its manifest were missing.
	marks, err := b.Marks(ctx, id)
	if err != nil {
		return nil, err
	}
	manifests, err := b.Bases(ctx, id)
	if err != nil {
		return nil, err
	}
	var bases []Base
	index := map[format.Name]int{}
	for i, o := range manifests {
		bases, index[o.Name] = append(bases, Base{Object: o}), i
	}
	for _, m := range marks {
		if _, ok := index[m.Base]; !ok {
			index[m.Base] = len(bases)
			bases = append(bases, Base{Object: format.Object{Name: m.Base}, Missing: true})
		}
		bases[index[m.Base]].add(m)
	}
	slices.SortStableFunc(bases, func(a, b Base) int { return cmp.Compare(a.To, b.To) })
	return bases, nil
}

func (b *Base) add(m format.Mark) {
	b.marks = append(b.marks, m)
	switch m.State {
	case format.Verified:
		b.Verified = max(b.Verified, m.At)
	case format.Mismatched:
		b.Mismatched = true
	case format.Trimmed:
		b.Trimmed = max(b.Trimmed, m.At)
	case format.Expired:
		b.Expired = max(b.Expired, m.At)
	}
}

// logStart chooses the timestamp from which a timeline's log is listed.
type logStart func([]Base) hlc.Timestamp

func wholeLog([]Base) hlc.Timestamp { return 0 }

func load(ctx context.Context, b *format.Backup, start logStart) (*Catalog, error) {
	ids, err := b.Timelines(ctx)
	if err != nil {
		return nil, err
	}
	c := &Catalog{}
	for _, id := range ids {
		t, err := loadTimeline(ctx, b, id, start)
		if err != nil {
			return nil, err
		}
		c.Timelines = append(c.Timelines, t)
	}
	return c, nil
}

// CheckLog returns a *HoleError unless the log is whole from a base backup up to a timestamp. It
// only lists files, and reads none.
func CheckLog(ctx context.Context, b *format.Backup, base format.Object, to hlc.Timestamp) error {
	t, err := loadTimeline(ctx, b, base.Timeline, func([]Base) hlc.Timestamp { return base.From })
	if err == nil {
		_, err = t.chain(base.From, to)
	}
	return err
}

// relistWindow is how long a listing may take and still tolerate a running agent.
const relistWindow = 10 * time.Minute

func loadTimeline(
	ctx context.Context, b *format.Backup, id format.Timeline, start logStart,
) (t *Timeline, err error) {
	t = &Timeline{ID: id}
	// The log is written before the base backups and marks that depend on it, so it is listed last.
	if t.Bases, err = LoadBases(ctx, b, id); err != nil {
		return nil, err
	}
	if t.Logs, err = b.Logs(ctx, id, start(t.Bases)); err != nil {
		return nil, err
	}
	if t.Logs, err = relistEnd(ctx, b, t.Logs); err != nil {
		return nil, err
	}
	t.index()
	return t, nil
}

// index computes the fields that depend on the listings.
func (t *Timeline) index() {
	t.minFrom = make([]hlc.Timestamp, len(t.Logs))
	lowest := hlc.MaxTimestamp
	for i, o := range slices.Backward(t.Logs) {
		lowest = min(lowest, o.From)
		t.minFrom[i], t.Checkpoint = lowest, max(t.Checkpoint, o.To)
	}
	for _, base := range t.Bases {
		if base.continuous() {
			t.Checkpoint = max(t.Checkpoint, base.To, base.Verified)
		}
	}
}

// relistEnd repeats the end of a listing if it has a hole. A directory is read in no particular
// order, so a listing can miss a new log file and yet find the next one. Every file up to the last
// one found exists before the second listing begins, so a hole that remains is real.
func relistEnd(
	ctx context.Context, b *format.Backup, logs []format.Object,
) ([]format.Object, error) {
	for i := 1; i < len(logs); i++ {
		last := logs[len(logs)-1]
		if logs[i].From <= logs[i-1].To || logs[i].To < before(last.To, relistWindow) {
			continue
		}
		again, err := b.Logs(ctx, last.Timeline, logs[i-1].To)
		again = slices.DeleteFunc(again, func(o format.Object) bool { return o.To > last.To })
		return append(logs[:i], again...), err
	}
	return logs, nil
}

// before subtracts a duration from a timestamp, and stops at 0.
func before(ts hlc.Timestamp, d time.Duration) hlc.Timestamp {
	if ts.Wall() < d.Milliseconds() {
		return 0
	}
	return hlc.New(ts.Wall()-d.Milliseconds(), ts.Logical())
}

// link is a log file, and the interval (after, upto] for which it is read.
type link struct {
	file        format.Object
	after, upto hlc.Timestamp
}

// step returns the log file that continues furthest from a timestamp. If there is none, resume is
// where the log resumes.
func (t *Timeline) step(from hlc.Timestamp) (file format.Object, resume hlc.Timestamp, ok bool) {
	i := sort.Search(len(t.Logs), func(i int) bool { return t.minFrom[i] > from })
	if i > 0 && t.Logs[i-1].To > from {
		return t.Logs[i-1], 0, true
	}
	if i < len(t.Logs) && canary.On(canary.BackupAcceptsHole) {
		return t.Logs[i], 0, true
	}
	if i < len(t.Logs) {
		return format.Object{}, t.minFrom[i], false
	}
	return format.Object{}, hlc.MaxTimestamp, false
}

// chain returns the log files that cover (from, to], or a *HoleError for the first hole.
func (t *Timeline) chain(from, to hlc.Timestamp) (links []link, err error) {
	for from < to {
		file, resume, ok := t.step(from)
		if !ok && canary.On(canary.BackupAcceptsHole) {
			from = resume
			continue
		}
		if !ok {
			return nil, &HoleError{t.ID, from, min(resume, max(t.Checkpoint, to))}
		}
		links = append(links, link{file, from, min(file.To, to)})
		from = file.To
	}
	return links, nil
}

// reach returns how far the log continues from a timestamp without a hole.
func (t *Timeline) reach(from hlc.Timestamp) hlc.Timestamp {
	for {
		file, _, ok := t.step(from)
		if !ok {
			return from
		}
		from = file.To
	}
}

// promised returns the last moment that a base backup should be able to restore.
func (t *Timeline) promised(base Base) hlc.Timestamp {
	if base.continuous() {
		return t.Checkpoint
	}
	return base.To
}

// usable reports whether a base backup is listed, with the log that its first moment needs.
func (t *Timeline) usable(base Base) bool {
	_, err := t.chain(base.From, base.To)
	return base.Expired == 0 && !base.Missing && err == nil
}

// HoleError reports that no log file covers the versions in (From, To]. It matches
// format.ErrDamaged.
type HoleError struct {
	Timeline format.Timeline
	From, To hlc.Timestamp
}

// Name returns the beginning of the name of a log file that ends where the hole does.
func (e *HoleError) Name() string { return fmt.Sprintf("%v/log/%016x", e.Timeline, uint64(e.To)) }

// Error implements error.
func (e *HoleError) Error() string {
	return fmt.Sprintf("backup object %s-* is missing: no log file covers the time from %s to %s; flotilla backup ls shows what can still be restored", e.Name(), timeOf(e.From), timeOf(e.To))
}

// Unwrap returns format.ErrDamaged.
func (e *HoleError) Unwrap() error { return format.ErrDamaged }

// timeOf formats a timestamp in the local zone, in a form that --at accepts.
func timeOf(ts hlc.Timestamp) string {
	return time.UnixMilli(ts.Wall()).Format("2006-01-02T15:04:05.000Z07:00")
}

// Interval is a period in which every moment is restorable. From and To are both included.
type Interval struct {
	Timeline format.Timeline
	From, To hlc.Timestamp
	Bases    []Base // the base backups in it, at least one
}

// Intervals returns the restorable intervals, by timeline and then by time.
func (c *Catalog) Intervals() (list []Interval) {
	for _, t := range c.Timelines {
		list = append(list, t.Intervals()...)
	}
	return list
}

// Intervals returns the timeline's restorable intervals, oldest first.
func (t *Timeline) Intervals() (list []Interval) {
	for _, base := range t.Bases {
		if !t.usable(base) {
			continue
		}
		if len(list) == 0 || list[len(list)-1].To < base.To {
			list = append(list, Interval{Timeline: t.ID, From: base.To, To: base.To})
		}
		last := &list[len(list)-1]
		if last.Bases = append(last.Bases, base); base.continuous() {
			last.To = t.reach(last.To)
		}
	}
	return list
}

// Checkpoint returns the highest timestamp that the backup has seen, in any timeline.
func (c *Catalog) Checkpoint() (ts hlc.Timestamp) {
	for _, t := range c.Timelines {
		ts = max(ts, t.Checkpoint)
	}
	return ts
}

// Doubt returns a warning if a failed verification casts doubt on a moment, and otherwise "". All
// moments after the failed base backup's predecessor are in doubt, because later base backups may
// reuse its parts.
func (t *Timeline) Doubt(at hlc.Timestamp) string {
	for _, base := range t.Bases {
		previous, _ := predecessor(t.Bases, base.Name)
		if base.Mismatched && base.Expired == 0 && at > previous.To {
			return fmt.Sprintf("the base backup of %s differed from the log, so the moments of timeline %v that follow the previous base backup may be wrong; run flotilla backup verify", timeOf(base.To), t.ID)
		}
	}
	return ""
}

// Damage returns what the names alone show to be missing: manifests and log files.
func (t *Timeline) Damage() (list []error) {
	checked := hlc.Timestamp(0) // holes up to here have been reported
	for _, base := range t.Bases {
		if base.Expired != 0 {
			continue
		}
		if base.Missing {
			list = append(list, &format.DamageError{Name: base.String()})
		}
		end := t.promised(base)
		for from := t.reach(max(base.From, checked)); from < end; from = t.reach(checked) {
			_, resume, _ := t.step(from)
			checked = min(resume, end)
			list = append(list, &HoleError{t.ID, from, checked})
		}
		checked = max(checked, end)
	}
	return list
}
