package format

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Timelines returns the backup's timelines, oldest first. It costs one request for each.
func (b *Backup) Timelines(ctx context.Context) (list []Timeline, err error) {
	for after, more := "", true; more; {
		more = false
		for e, err := range b.target.List(ctx, "", after) {
			if err != nil {
				return nil, fmt.Errorf("list the timelines: %w", err)
			}
			dir, _, nested := strings.Cut(e.Name, "/")
			if !nested {
				continue
			}
			if id, ok := parseNumber(dir); ok && b.shows(Timeline(id)) {
				list = append(list, Timeline(id))
			}
			after, more = dir+"0", true // '0' follows '/', so this skips the directory
			break
		}
	}
	return list, nil
}

// WithTimeline returns a view of the backup for readers, which has only one timeline and no forks.
// That is how a user chooses between two histories.
func (b *Backup) WithTimeline(t Timeline) *Backup {
	view := *b
	view.only = t
	return &view
}

func (b *Backup) shows(t Timeline) bool { return b.only == 0 || b.only == t }

// Logs returns the log files of a timeline that end after a timestamp, ordered by To.
func (b *Backup) Logs(ctx context.Context, t Timeline, after hlc.Timestamp) ([]Object, error) {
	return b.listObjects(ctx, t, dirLog, fmt.Sprintf("%016x.", uint64(after))) // '.' follows '-'
}

// RecentLogs is like Logs, but is cheaper in a directory, where it may miss the newest files.
func (b *Backup) RecentLogs(
	ctx context.Context, t Timeline, after hlc.Timestamp,
) (list []Object, err error) {
	continues := false
	if dir, ok := b.target.(*target.Dir); ok {
		for _, e := range dir.Recent() {
			if n, ok := ParseName(e.Name); ok && n.Timeline == t && n.To >= after {
				continues = continues || n.From <= after
				if n.To > after {
					list = append(list, Object{n, e.Size})
				}
			}
		}
	}
	if !continues {
		return b.Logs(ctx, t, after)
	}
	slices.SortFunc(list, func(a, b Object) int { return cmp.Compare(a.To, b.To) })
	return list, nil
}

// Bases returns the manifests of a timeline's base backups, ordered by To.
func (b *Backup) Bases(ctx context.Context, t Timeline) ([]Object, error) {
	return b.listObjects(ctx, t, dirBase, "")
}

// Parts returns the parts of a timeline, including those that no manifest lists.
func (b *Backup) Parts(ctx context.Context, t Timeline) ([]Object, error) {
	return b.listObjects(ctx, t, dirPart, "")
}

// Drafts returns the drafts of a timeline, ordered by To.
func (b *Backup) Drafts(ctx context.Context, t Timeline) ([]Object, error) {
	return b.listObjects(ctx, t, dirDraft, "")
}

// Marks returns the marks of a timeline.
func (b *Backup) Marks(ctx context.Context, t Timeline) (list []Mark, err error) {
	err = b.list(ctx, t, dirMark, "", func(name string, _ int64) {
		if m, ok := ParseMark(name); ok {
			list = append(list, m)
		}
	})
	return list, err
}

func (b *Backup) listObjects(
	ctx context.Context, t Timeline, dir, after string,
) (list []Object, err error) {
	err = b.list(ctx, t, dir, after, func(name string, size int64) {
		if n, ok := ParseName(name); ok {
			list = append(list, Object{n, size})
		}
	})
	return list, err
}

func (b *Backup) list(
	ctx context.Context, t Timeline, dir, after string, add func(name string, size int64),
) error {
	prefix := fmt.Sprintf("%v/%s/", t, dir)
	if after != "" {
		after = prefix + after
	}
	for e, err := range b.target.List(ctx, prefix, after) {
		if err != nil {
			return fmt.Errorf("list %s: %w", prefix, err)
		}
		add(e.Name, e.Size)
	}
	return nil
}
