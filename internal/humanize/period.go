package humanize

import (
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxPeriodHours is about 90 years, so that the sum of three terms cannot overflow.
const maxPeriodHours = 800_000

// ParsePeriod parses a duration that may begin with weeks and days, as in 1w2d12h. It must not be
// empty or negative.
func ParsePeriod(text string) (total time.Duration, ok bool) {
	const day = 24 * time.Hour
	rest := text
	for _, unit := range []struct {
		suffix string
		length time.Duration
	}{{"w", 7 * day}, {"d", day}} {
		if number, after, found := strings.Cut(rest, unit.suffix); found {
			n, err := strconv.ParseFloat(number, 64)
			if err != nil || !(n >= 0 && n*unit.length.Hours() <= maxPeriodHours) {
				return 0, false
			}
			total, rest = total+time.Duration(n*float64(unit.length)), after
		}
	}
	if rest != "" {
		d, err := time.ParseDuration(rest)
		if err != nil || d < 0 || d.Hours() > maxPeriodHours {
			return 0, false
		}
		total += d
	}
	return total, text != ""
}

// ParseTTL parses a duration or a number of seconds, and reports whether it is a valid TTL.
func ParseTTL(text string) (ttl time.Duration, ok bool) {
	ttl, ok = ParsePeriod(text)
	if seconds, err := strconv.ParseUint(text, 10, 31); err == nil { // as in etcd and Redis
		ttl, ok = time.Duration(seconds)*time.Second, true
	}
	return ttl, ok && ttl >= time.Millisecond && ttl <= kv.MaxTTL
}
