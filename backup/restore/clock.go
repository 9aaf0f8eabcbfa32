package restore

import (
	"context"
	"strconv"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// timeScale converts stored expiries, which are in the source's cluster time. It only ever delays
// them, because a skew does not tell whether the cluster time or the system clocks were wrong.
type timeScale struct {
	source format.Clock
	steps  format.Steps
	skew   int64 // of the destination; 0 for a file
	// setLater means that the moment is a time of day, and the system clocks were set after it.
	setLater bool
}

// readTimeScale reads the backup's notes, and refuses a time of day that they make ambiguous.
func readTimeScale(
	ctx context.Context, b *format.Backup, o *Options, at hlc.Timestamp,
) (s timeScale, err error) {
	if s.steps, err = b.Steps(ctx); err != nil {
		return s, err
	}
	if s.source, err = b.Clock(ctx); err != nil || s.source.Sequence == 0 {
		return s, err
	}
	if _, err := strconv.ParseUint(o.AtText, 10, 64); err != nil && o.AtText != "" && at == o.At {
		if err := s.source.Check(at); err != nil {
			return s, invalidf("--at %s: in this backup, %v", o.AtText, err)
		}
		s.setLater = s.source.Skew != 0 || at.Wall() < s.source.Corrected
	}
	return s, nil
}

// expiry returns the expiry in the destination of a row that is restored as of at.
func (s *timeScale) expiry(row rows.Row, at hlc.Timestamp) int64 {
	if row.Expiry == 0 || kv.Expired(row.Expiry, at) {
		return row.Expiry
	}
	delay := max(0, s.skew-s.source.Skew)
	for to, by := range s.steps {
		if max(at, row.Timestamp).Wall() < to { // an undeleted row may be newer than at
			delay += by
		}
	}
	return clockstep.Shift(row.Expiry, delay)
}

// warn reports the differences that remain uncorrected.
func (s *timeScale) warn(result *Result) {
	if s.setLater {
		result.warnf("the nodes' clocks were set after that moment: --at means the time that they showed then, even if it was wrong")
	}
	const late = "keys with a TTL may expire late, because the cluster time of the %s %s"
	switch {
	case s.skew >= s.source.Skew:
	case s.source.Skew > 0:
		result.warnf(late, "backup was", clockstep.DescribeSkew(s.source.Skew))
	default:
		result.warnf(late, "destination is", clockstep.DescribeSkew(s.skew))
	}
}

// planExpiries adapts the time scale to the destination.
func (r *run) planExpiries(ctx context.Context) error {
	clock, err := retry(ctx, r.cluster, func(ctx context.Context) (*adminpb.ShowClockReply, error) {
		return clockstep.Show(ctx, r.cluster.Client, r.cluster.Timeout)
	})
	s := &r.contents.scale
	if s.skew = clock.GetSkewMillis(); r.sameCluster {
		// Only steps separate the two scales, and the agent may not have noted the last one.
		s.skew = s.source.Skew
		if step, ok := s.steps.Unnoted(clock.GetSteppedMillis(), clock.GetSkippedMillis()); ok {
			s.steps[step.To] = step.By
		}
	}
	s.warn(&r.result)
	return err
}

// expiredRows counts the rows that expire in (from, to]. That is normal, but it is also the only
// sign of a skew that the backup has no note of.
type expiredRows struct {
	rows.Iterator
	from, to hlc.Timestamp
	count    int64
}

// Next implements rows.Iterator.
func (e *expiredRows) Next() (rows.Row, error) {
	row, err := e.Iterator.Next()
	if err == nil && kv.Expired(row.Expiry, e.to) && !kv.Expired(row.Expiry, e.from) {
		e.count++
	}
	return row, err
}

func (e *expiredRows) warn(result *Result) {
	if e.count > 0 {
		result.warnf("not restored: %s whose TTL has ended since that moment (--out FILE.jsonl includes them)", humanize.Plural(e.count, "key"))
	}
}
