package hlc

import (
	"fmt"
	"time"
)

// CheckTimeOfDay returns an error if at, which was derived from a time of day, may not be the
// timestamp that the cluster issued at that time. skew is the cluster time minus the system clocks,
// and corrected is the cluster time of its last correction, both in milliseconds.
//
// The error offers versions instead of choosing one, because only the user knows whether the time
// came from a clock or from the cluster's own output.
func CheckTimeOfDay(at Timestamp, skew, corrected int64) error {
	if skew != 0 {
		return fmt.Errorf(`the time is ambiguous, because the cluster time differs from the system clocks by %v (see "flotilla health"): use version %d for that time on the system clocks, or version %d for that cluster time`,
			(time.Duration(skew) * time.Millisecond).Abs().Round(time.Second),
			New(max(at.Wall()+skew, 0), at.Logical()), at)
	}
	if at.Wall() < corrected {
		return fmt.Errorf("the time is ambiguous, because the cluster time differed from the system clocks until %s: use a later time or a version; that cluster time is version %d",
			time.UnixMilli(corrected).Format(time.RFC3339), at)
	}
	return nil
}
