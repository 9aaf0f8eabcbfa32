package backupcmd

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const day = 24 * time.Hour

// maxPeriodHours is about 90 years, so that the sum of three terms cannot overflow.
const maxPeriodHours = 800_000

var errPeriod = errors.New("expected a period between 1s and 90 years, with a unit, such as 90m, 36h, 7d or 4w")

// period is a flag for a duration that may be written in days or weeks.
type period time.Duration

// Set implements pflag.Value.
func (p *period) Set(text string) error {
	var total time.Duration
	rest := strings.TrimSpace(text)
	for _, unit := range []struct {
		suffix string
		length time.Duration
	}{{"w", 7 * day}, {"d", day}} {
		if number, after, found := strings.Cut(rest, unit.suffix); found {
			n, err := strconv.ParseFloat(number, 64)
			if err != nil || !(n >= 0 && n*unit.length.Hours() <= maxPeriodHours) {
				return errPeriod
			}
			total, rest = total+time.Duration(n*float64(unit.length)), after
		}
	}
	if rest != "" {
		d, err := time.ParseDuration(rest)
		if err != nil || d < 0 || d.Hours() > maxPeriodHours {
			return errPeriod
		}
		total += d
	}
	if total < time.Second {
		return errPeriod
	}
	*p = period(total)
	return nil
}

// String implements pflag.Value.
func (p *period) String() string {
	if d := time.Duration(*p); d%day != 0 {
		return d.String()
	}
	return fmt.Sprintf("%dd", time.Duration(*p)/day)
}

// Type implements pflag.Value.
func (p *period) Type() string { return "duration" }

// retention is a period after which data is deleted.
type retention struct{ period }

var maybeMonths = regexp.MustCompile(`^(1?[0-9]|2[0-4])m$`)

// Set implements pflag.Value.
func (r *retention) Set(text string) error {
	if maybeMonths.MatchString(strings.TrimSpace(text)) {
		return errors.New("m means minutes and not months: write months as days (30d), or minutes as seconds (60s)")
	}
	return r.period.Set(text)
}
