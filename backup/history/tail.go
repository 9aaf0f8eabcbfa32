package history

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// Errors of Tail.Next, besides ErrForked, a *HoleError and format.ErrDamaged.
var (
	ErrTimelineEnded = errors.New("the backup's timeline has ended")
	ErrPromoted      = errors.New("a standby has taken over")
)

const (
	// A chunk ends after this many files or stored bytes, unless Tail.AtLeast needs more.
	chunkFiles = 1024
	chunkBytes = 16 << 20
	// PollInterval is the pause after Tail.Next has found nothing new.
	PollInterval = 250 * time.Millisecond
	// ListInterval is the least time between polls of a bucket, where each listing costs money.
	ListInterval = time.Second
	// A polling Tail looks for the timeline's end after this many empty polls, and distrusts the
	// target's hints after that many.
	pollsPerCheck   = 20
	pollsPerListing = 240
)

// Tail reads a timeline's log from a position on, without a gap and without repeating a version.
type Tail struct {
	Backup   *format.Backup
	Timeline format.Timeline
	// At is the position. Next returns the versions above it, and does not advance it.
	At hlc.Timestamp
	// AtLeast is a position that the next chunk must reach.
	AtLeast hlc.Timestamp
	// Polls allows Next to overlook new files and errors for a while, which makes it cheaper.
	// Next then also waits until a bucket may be listed again.
	Polls bool
	// PastPromotion also reads the versions that a promoted standby lacks.
	PastPromotion bool
	Options       Options // only Spans and TempDir

	files      []format.Object // listed, and ordered by To
	emptyPolls int
	polled     time.Time
}

// Chunk holds all versions from a position up to End. It never divides a transaction.
type Chunk struct {
	End hlc.Timestamp
	// Sorter has the rows, and must be closed.
	*rows.Sorter
}

// Next returns the next chunk, whose objects it has checked, or nil if there is nothing new.
// convert, if not nil, may change each row before the sort.
func (t *Tail) Next(ctx context.Context, convert func(*rows.Row)) (*Chunk, error) {
	t.files = slices.DeleteFunc(t.files, func(f format.Object) bool { return f.To <= t.At })
	if len(t.choose(1)) == 0 {
		if err := t.list(ctx); err != nil || len(t.files) == 0 {
			return nil, err
		}
	}
	t.emptyPolls = 0
	limit, err := t.checkPromotion(ctx)
	if err != nil {
		return nil, err
	}
	// After damage, return what precedes it, and then try the files that overlap it.
	for count := chunkFiles; ; {
		files := t.choose(count)
		if len(files) == 0 {
			return nil, err
		}
		var c *Chunk
		c, err = t.read(ctx, files, min(limit, files[len(files)-1].To), convert)
		switch {
		case !errors.Is(err, format.ErrDamaged):
			return c, err
		case count > 1:
			count = max(min(count, len(files))/2, 1)
		default:
			last := files[len(files)-1]
			t.files = slices.DeleteFunc(t.files, func(f format.Object) bool { return f == last })
		}
	}
}

// choose returns about count files that continue the position, or none if they miss AtLeast.
func (t *Tail) choose(count int) (files []format.Object) {
	end, size := t.At, int64(0)
	for _, f := range t.files {
		if end >= t.AtLeast && (len(files) >= count || size >= chunkBytes) {
			break
		}
		if f.From <= end && f.To > end {
			files, end, size = append(files, f), f.To, size+f.Size
			if f.Kind == format.KindLogManifest {
				size += chunkBytes
			}
		}
	}
	if end < t.AtLeast {
		return nil
	}
	return files
}

func (t *Tail) read(
	ctx context.Context, files []format.Object, end hlc.Timestamp, convert func(*rows.Row),
) (*Chunk, error) {
	line, set := &Timeline{ID: t.Timeline, Logs: files}, newSpanSet(t.Options.Spans...)
	line.index()
	sources, err := wholeLogSources(ctx, t.Backup, line, t.At, end, set)
	if err != nil {
		return nil, err
	}
	sorter, err := sortLog(ctx, t.Backup, sources, t.Options.TempDir, func(r *rows.Row) bool {
		keep := set.contains(r.Key)
		if keep && convert != nil {
			convert(r)
		}
		return keep
	}, strictly(func(int64) {}))
	if err != nil {
		return nil, err
	}
	return &Chunk{end, sorter}, nil
}

// list leaves files that continue the position, or none. It fails if there never will be any.
func (t *Tail) list(ctx context.Context) (err error) {
	if _, free := t.Backup.Target().(*target.Dir); t.Polls && !free {
		//lint:allow clock paces real network requests
		if err := ctxtime.Sleep(ctx, ListInterval-time.Since(t.polled)); err != nil {
			return err
		}
		t.polled = time.Now() //lint:allow clock as above
	}
	logs := t.Backup.Logs
	if t.emptyPolls++; t.Polls && t.emptyPolls%pollsPerListing != 0 {
		logs = t.Backup.RecentLogs
	}
	if t.files, err = logs(ctx, t.Timeline, t.At); err != nil || len(t.choose(1)) > 0 {
		return err
	}
	complete := len(t.files) == 0 && t.AtLeast <= t.At
	if complete && t.Polls && t.emptyPolls%pollsPerCheck != 0 {
		return nil
	}
	why := t.checkEnd(ctx)
	if why == nil && complete {
		return nil
	}
	// A listing may miss a file that is being written, and the log may have grown meanwhile.
	if t.files, err = t.Backup.Logs(ctx, t.Timeline, t.At); err != nil || len(t.choose(1)) > 0 {
		return err
	}
	if len(t.files) == 0 && t.AtLeast <= t.At || errors.Is(why, ErrPromoted) {
		return why
	}
	hole := &HoleError{Timeline: t.Timeline, From: t.At, To: t.AtLeast}
	for _, f := range t.files {
		if f.From > hole.From {
			hole.To = f.From
			break
		}
		hole.From = f.To
	}
	return fmt.Errorf("%w; they were pruned or deleted", hole)
}

// checkPromotion returns the last version to read, and fails if that has been reached.
func (t *Tail) checkPromotion(ctx context.Context) (hlc.Timestamp, error) {
	if t.PastPromotion {
		return hlc.MaxTimestamp, nil
	}
	all, err := t.Backup.Promotions(ctx)
	switch at := all[t.Timeline]; {
	case err != nil || at == 0:
		return hlc.MaxTimestamp, err
	case t.At > at:
		return 0, fmt.Errorf("%w at version %d, and lacks the later changes up to %d, which were already read", ErrPromoted, uint64(at), uint64(t.At))
	case t.At == at || t.AtLeast > at:
		return 0, fmt.Errorf("%w at version %d", ErrPromoted, uint64(at))
	default:
		return at, nil
	}
}

// checkEnd returns why the timeline cannot continue, if its log ends at the position.
func (t *Tail) checkEnd(ctx context.Context) error {
	limit, err := t.checkPromotion(ctx)
	if err != nil {
		return err
	}
	if limit != hlc.MaxTimestamp { // the standby has read that far
		return &HoleError{Timeline: t.Timeline, From: t.At, To: limit}
	}
	all, err := t.Backup.Timelines(ctx)
	if err != nil {
		return err
	}
	if !slices.Contains(all, t.Timeline) {
		return fmt.Errorf("%w: timeline %v was pruned or deleted", ErrTimelineEnded, t.Timeline)
	}
	bases, err := t.Backup.Bases(ctx, t.Timeline)
	if n := len(bases); err == nil && n > 0 && bases[n-1].To > t.At {
		err = &HoleError{Timeline: t.Timeline, From: t.At, To: bases[n-1].To}
	}
	if err != nil {
		return err
	}
	if t.PastPromotion {
		return t.checkLaterLosses(ctx, all)
	}
	if newest := all[len(all)-1]; newest != t.Timeline {
		return fmt.Errorf("%w at %s, and timeline %v began after a gap, a recovery or a restore", ErrTimelineEnded, timeOf(t.At), newest)
	}
	forks, err := t.Backup.Forks(ctx)
	for _, f := range forks {
		if f.Timeline == t.Timeline && t.At <= f.End {
			return fmt.Errorf("%w: %s", ErrForked, describeFork(f))
		}
	}
	return err
}

// checkLaterLosses returns an error if the old primary has continued in another timeline.
func (t *Tail) checkLaterLosses(ctx context.Context, all []format.Timeline) error {
	promotions, err := t.Backup.Promotions(ctx)
	for _, next := range all {
		if err == nil && next > t.Timeline && promotions[next] == promotions[t.Timeline] {
			return fmt.Errorf("%w at %s, so this list is incomplete: the log continues with --after-version %d, and flotilla restore --out exports the old primary's last state, with the writes in between", ErrTimelineEnded, timeOf(t.At), uint64(next))
		}
	}
	return err
}

// Ended reports whether an error of Tail.Next is about the backup's contents, so that trying again
// does not help.
func Ended(err error) bool {
	_, hole := errors.AsType[*HoleError](err)
	return hole || errors.Is(err, format.ErrDamaged) || errors.Is(err, ErrForked) ||
		errors.Is(err, ErrTimelineEnded) || errors.Is(err, ErrPromoted)
}
