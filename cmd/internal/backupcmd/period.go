package backupcmd

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/humanize"
)

const day = 24 * time.Hour

var errPeriod = errors.New("expected a period between 1s and 90 years, with a unit, such as 90m, 36h, 7d or 4w")

// period is a flag for a duration that may be written in days or weeks.
type period time.Duration

// Set implements pflag.Value.
func (p *period) Set(text string) error {
	total, ok := humanize.ParsePeriod(strings.TrimSpace(text))
	if !ok || total < time.Second {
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
