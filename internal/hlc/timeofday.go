package hlc

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"time"
)

// SmallSkew is the largest difference from the system clocks that the cluster time makes up in both
// directions without an administrator: ten seconds, plus the error of a measurement.
const SmallSkew = 10*time.Second + 500*time.Millisecond

// maxPeriods limits Periods. Beyond it, the two closest periods become one.
const maxPeriods = 32

// Periods is an immutable set of times in Unix milliseconds. It lists the start and the exclusive
// end of each period, in order.
type Periods []int64

// All yields the start and end of each period.
func (p Periods) All() iter.Seq2[int64, int64] {
	return func(yield func(from, to int64) bool) {
		for i := 0; i+1 < len(p); i += 2 {
			if !yield(p[i], p[i+1]) {
				return
			}
		}
	}
}

// Union returns a set that includes p and q.
func (p Periods) Union(q Periods) (union Periods) {
	var all [][2]int64
	for _, set := range []Periods{p, q} {
		for from, to := range set.All() {
			all = append(all, [2]int64{from, to})
		}
	}
	slices.SortFunc(all, func(a, b [2]int64) int { return cmp.Compare(a[0], b[0]) })
	for _, next := range all {
		if last := len(union) - 1; last > 0 && next[0] <= union[last] {
			union[last] = max(union[last], next[1])
		} else {
			union = append(union, next[:]...)
		}
	}
	for len(union) > 2*maxPeriods {
		gap := 1
		for i := 3; i+1 < len(union); i += 2 {
			if union[i+1]-union[i] < union[gap+1]-union[gap] {
				gap = i
			}
		}
		union = slices.Delete(union, gap, gap+2)
	}
	return union
}

// Covering adds all times before a correction that belongs to no period. Release 0.4.0 records only
// when a correction ended.
func (p Periods) Covering(corrected int64) Periods {
	if corrected == 0 {
		return p
	}
	for from, to := range p.All() {
		if from <= corrected && corrected <= to {
			return p
		}
	}
	return p.Union(Periods{0, corrected})
}

// TimeOfDay relates the cluster time to the system clocks. Times are in milliseconds.
type TimeOfDay struct {
	Skew      int64   // the cluster time minus the system clocks, or 0 if they agree
	Since     int64   // the first time that Skew puts in doubt, or 0 if it is unknown
	Corrected int64   // when the cluster time last stepped or ran slow, or 0
	Doubts    Periods // the times that corrected skews put in doubt
}

// ClockReport is a node's reply to ShowClock.
type ClockReport interface {
	GetSkewMillis() int64
	GetSinceMillis() int64
	GetCorrectedMillis() int64
	GetDoubtMillis() []int64
}

// TimeOfDayOf converts a node's report.
func TimeOfDayOf(r ClockReport) TimeOfDay {
	return TimeOfDay{
		Skew: r.GetSkewMillis(), Since: r.GetSinceMillis(),
		Corrected: r.GetCorrectedMillis(), Doubts: r.GetDoubtMillis(),
	}
}

// Check returns an error if at, which was derived from a time of day, may not be the timestamp that
// the cluster issued when the system clocks showed that time.
//
// The error offers versions instead of choosing one, because only the user knows whether the time
// came from a clock or from the cluster's own output.
func (t TimeOfDay) Check(at Timestamp) error {
	if t.Skew != 0 && at.Wall() >= t.Since {
		return fmt.Errorf(`the time is ambiguous, because the cluster time differs from the system clocks by %v (see "flotilla status"): use version %d for that time on the system clocks, or version %d for that cluster time`,
			(time.Duration(t.Skew) * time.Millisecond).Abs().Round(time.Second),
			New(max(at.Wall()+t.Skew, 0), at.Logical()), at)
	}
	for from, to := range t.Doubts.Covering(t.Corrected).All() {
		if at.Wall() < from || at.Wall() >= to {
			continue
		}
		// Both ends are rounded outward, so that the printed times are accepted.
		period := "until " + time.UnixMilli(to-1).Add(time.Second).Format(time.RFC3339)
		if from > 0 {
			period = "from " + time.UnixMilli(from-1).Format(time.RFC3339) + " " + period
		}
		return fmt.Errorf("the time is ambiguous, because the cluster time differed from the system clocks %s: use a time outside that period, or a version; that cluster time is version %d",
			period, at)
	}
	return nil
}
