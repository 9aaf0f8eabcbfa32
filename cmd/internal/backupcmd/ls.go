package backupcmd

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
)

// maxListedWarnings limits the damaged objects that ls prints.
const maxListedWarnings = 10

// backupJSON describes a backup in JSON output.
type backupJSON struct {
	Location   string   `json:"location"`
	ID         string   `json:"id"`
	Cluster    string   `json:"cluster"`
	Encrypted  bool     `json:"encrypted"`
	Recipients []string `json:"recipients,omitempty"`
}

func describeBackup(b *format.Backup) backupJSON {
	return backupJSON{
		b.Target().String(), b.ID(), b.Cluster().String(), len(b.Recipients()) > 0, b.Recipients(),
	}
}

// momentJSON is a timestamp in JSON output. --at accepts the version, which is exact.
type momentJSON struct {
	Time    time.Time     `json:"time"`
	Version hlc.Timestamp `json:"version,string"`
}

// describeMoment returns nil for 0.
func describeMoment(ts hlc.Timestamp) *momentJSON {
	if ts == 0 {
		return nil
	}
	return &momentJSON{time.UnixMilli(ts.Wall()).UTC(), ts}
}

type intervalJSON struct {
	Timeline string      `json:"timeline"`
	From     *momentJSON `json:"from"`
	To       *momentJSON `json:"to"`
	Bases    int         `json:"bases"`
	Bytes    int64       `json:"bytes,omitempty"`
	Verified *momentJSON `json:"verified,omitempty"`
}

func describeInterval(in history.Interval) intervalJSON {
	var verified hlc.Timestamp
	for _, base := range in.Bases {
		verified = max(verified, base.Verified)
	}
	return intervalJSON{
		Timeline: in.Timeline.String(), From: describeMoment(in.From), To: describeMoment(in.To),
		Bases: len(in.Bases), Verified: describeMoment(verified),
	}
}

type listingJSON struct {
	backupJSON
	Intervals  []intervalJSON `json:"intervals"`
	Checkpoint *momentJSON    `json:"checkpoint,omitempty"`
	Bytes      int64          `json:"bytes"`
	Warnings   []string       `json:"warnings,omitempty"`
}

func lsCommand(a *cli.App) *cobra.Command {
	var flags TargetFlags
	cmd := &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the periods that a backup can restore",
		Long: `List the periods in which every moment can be restored, in local time. Nothing between two
periods can be. SIZE is what was stored for the period, and VERIFIED is when the agent last checked
one of its base backups.

The command needs no cluster. It checks that the objects exist; backup verify also reads their
contents.`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			b, err := flags.OpenForReading(cmd.Context(), a)
			if err != nil {
				return err
			}
			l, err := listBackup(cmd.Context(), b)
			if err != nil {
				return err
			}
			if a.IsJSON() {
				return a.PrintJSON(l)
			}
			return printListing(a, l, time.Now())
		},
	}
	flags.Register(cmd)
	return cmd
}

func listBackup(ctx context.Context, b *format.Backup) (*listingJSON, error) {
	c, err := history.Load(ctx, b)
	if err != nil {
		return nil, err
	}
	l := &listingJSON{
		backupJSON: describeBackup(b), Intervals: []intervalJSON{},
		Checkpoint: describeMoment(c.Checkpoint()),
	}
	clock, err := b.Clock(ctx)
	if err != nil {
		return nil, err
	}
	if clock.Skew != 0 {
		l.Warnings = append(l.Warnings, "these times are in cluster time, which was "+clockstep.DescribeSkew(clock.Skew))
	}
	damaged := 0
	for i, t := range c.Timelines {
		index, err := history.ListParts(ctx, b, t.ID)
		if err != nil {
			return nil, err
		}
		missing := t.Damage()
		incomplete, err := t.CheckParts(ctx, b, index)
		if err != nil {
			return nil, err
		}
		objects := slices.Collect(maps.Keys(index))
		for _, base := range t.Bases {
			objects = append(objects, base.Object)
		}
		l.addTimeline(t, objects, t.Logs)
		if doubt := t.Doubt(t.Checkpoint); doubt != "" {
			l.Warnings = append(l.Warnings, doubt)
		}
		if err := c.Ambiguous(t, history.Latest); err != nil && i == len(c.Timelines)-1 {
			l.Warnings = append(l.Warnings, err.Error())
		} else if warning := c.ForkWarning(t, t.Checkpoint); warning != "" {
			l.Warnings = append(l.Warnings, warning)
		}
		for _, err := range append(missing, incomplete...) {
			if damaged++; damaged <= maxListedWarnings {
				l.Warnings = append(l.Warnings, err.Error())
			}
		}
	}
	if damaged > maxListedWarnings {
		l.Warnings = append(l.Warnings, fmt.Sprintf("%d more objects are missing; flotilla backup verify lists them", damaged-maxListedWarnings))
	}
	n := len(l.Intervals)
	if n > 0 && damaged == 0 && l.Intervals[n-1].To.Version < c.Checkpoint() &&
		l.Intervals[n-1].Timeline != c.Timelines[len(c.Timelines)-1].ID.String() {
		l.Warnings = append(l.Warnings, "a new timeline has begun, and is not restorable until its first base backup is complete")
	}
	return l, nil
}

// addTimeline counts each object toward the first interval that ends at or after it.
func (l *listingJSON) addTimeline(t *history.Timeline, objects ...[]format.Object) {
	first := len(l.Intervals)
	for _, in := range t.Intervals() {
		l.Intervals = append(l.Intervals, describeInterval(in))
	}
	for _, list := range objects {
		for _, o := range list {
			l.Bytes += o.Size
			for i := first; i < len(l.Intervals); i++ {
				if o.To <= l.Intervals[i].To.Version {
					l.Intervals[i].Bytes += o.Size
					break
				}
			}
		}
	}
}

// bounds formats an interval so that --at accepts both ends, and they lie inside it.
func (in intervalJSON) bounds() (from, to string) {
	first := in.From.Time.Add(time.Second - time.Millisecond).Truncate(time.Second)
	last := in.To.Time.Add(-time.Millisecond).Truncate(time.Second)
	if last.Before(first) { // no whole second is inside
		return in.From.Time.Local().Format(time.DateTime), "only --at " + cli.DecimalString(in.To.Version)
	}
	return first.Local().Format(time.DateTime), last.Local().Format(time.DateTime)
}

func printListing(a *cli.App, l *listingJSON, now time.Time) (err error) {
	if len(l.Intervals) == 0 && len(l.Warnings) > 0 {
		a.Logf("No moment can be restored completely.")
	} else if len(l.Intervals) == 0 {
		a.Logf("Nothing can be restored yet. The first base backup of flotilla backup run must complete.")
	} else {
		err = a.PrintTable("FROM\tTO\tBASES\tSIZE\tVERIFIED", func(add func(string, ...any)) {
			for _, in := range l.Intervals {
				verified := "never"
				if in.Verified != nil {
					verified = roundedAge(now.Sub(in.Verified.Time)) + " ago"
				}
				from, to := in.bounds()
				add("%s\t%s\t%d\t%s\t%s", from, to, in.Bases, humanize.Bytes(in.Bytes), verified)
			}
		})
	}
	for _, w := range l.Warnings {
		a.Logf("warning: %s", w)
	}
	return err
}

// roundedAge formats a duration with one unit, rounding down.
func roundedAge(d time.Duration) string {
	switch {
	case d >= 48*time.Hour:
		return fmt.Sprintf("%dd", d/(24*time.Hour))
	case d >= time.Hour:
		return fmt.Sprintf("%dh", d/time.Hour)
	case d >= time.Minute:
		return fmt.Sprintf("%dm", d/time.Minute)
	}
	return humanize.Seconds(max(d, 0).Seconds())
}
