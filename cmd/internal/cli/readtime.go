package cli

import (
	"errors"
	"regexp"
	"strconv"
	"strings"
	"time"
	_ "time/tzdata" // the container image and Windows have no database of time zones

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// ReadTimeFlags holds --at and --stale, which select a read's timestamp.
type ReadTimeFlags struct {
	at    string
	stale time.Duration
}

// Register adds the flags to cmd.
func (m *ReadTimeFlags) Register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&m.at, "at", "",
		"read a past snapshot: a version, a time such as 2026-05-01T09:30 or 09:30, or an age such as 5m")
	cmd.Flags().DurationVar(&m.stale, "stale", 0,
		"read from the nearest replica, accepting data up to this old, such as 5s")
}

// Options returns the read option that the flags select, if any. An age is resolved against now, so
// that all keys are read at the same timestamp.
func (m *ReadTimeFlags) Options(now time.Time) ([]client.ReadOption, error) {
	switch {
	case m.at != "" && m.stale != 0:
		return nil, Usagef("--at and --stale are mutually exclusive")
	case m.stale < 0:
		return nil, Usagef("--stale %v: the age must not be negative", m.stale)
	case m.stale > 0:
		return []client.ReadOption{client.Stale(m.stale)}, nil
	case m.at == "":
		return nil, nil
	}
	option, err := parseReadTime(m.at, now)
	if err != nil {
		return nil, err
	}
	return []client.ReadOption{option}, nil
}

// minVersion is the lowest number that --at accepts as a version. Versions are timestamps, and any
// timestamp after 1990 is higher.
const minVersion = 165_000_000_000_000_000

// pointInTime is a parsed --at: a version, or else a time.
type pointInTime struct {
	version client.Version
	time    time.Time
}

// parseReadTime parses a version, an age or a time.
func parseReadTime(text string, now time.Time) (client.ReadOption, error) {
	p, err := parsePointInTime(text, now)
	switch {
	case err != nil:
		return nil, err
	case p.version != 0:
		return client.AtVersion(p.version), nil
	}
	return client.AtTime(p.time), nil
}

// ParseTimestamp parses an --at flag into the last timestamp that a read with it would include.
func ParseTimestamp(text string, now time.Time) (hlc.Timestamp, error) {
	p, err := parsePointInTime(text, now)
	if err != nil || p.version != 0 {
		return hlc.Timestamp(p.version), err
	}
	ms := p.time.UnixMilli()
	if ms < 0 || ms >= 1<<(64-hlc.LogicalBits)-1 {
		return 0, Usagef("--at %s: the year %d is out of range", text, p.time.Year())
	}
	return hlc.New(ms+1, 0) - 1, nil
}

var (
	spokenAge = regexp.MustCompile(`^([\d.]+) ?(sec|second|min|minute|hr|hour|day|week)s?$`)
	timeOfDay = regexp.MustCompile(`^\d\d?:\d\d`)
)

// standardSpelling rewrites other common forms of an age, such as "5 minutes ago".
func standardSpelling(text string) string {
	if text == "now" {
		return "0s"
	}
	age := strings.TrimSuffix(text, " ago")
	if m := spokenAge.FindStringSubmatch(age); m != nil {
		return m[1] + m[2][:1]
	}
	if _, ok := humanize.ParsePeriod(age); ok {
		return age
	}
	return text
}

func parsePointInTime(given string, now time.Time) (p pointInTime, err error) {
	text := standardSpelling(given)
	if n, err := strconv.ParseUint(text, 10, 64); err == nil {
		if n < minVersion {
			return p, Usagef("invalid --at %s: a version has at least 18 digits; for an age, add a unit (example: %[1]ss), or specify a time such as 2026-05-01T09:30", text)
		}
		return pointInTime{version: client.Version(n)}, nil
	}
	if age, err := humanize.ParseDuration(text); err == nil {
		if text[0] == '+' {
			return p, Usagef("--at %s is in the future; to read from the past, use %s",
				text, text[1:])
		}
		return pointInTime{time: now.Add(-age.Abs())}, nil // 5m and -5m are both five minutes ago
	}
	if timeOfDay.MatchString(text) { // today, in the zone that the time names
		today := now
		if t, err := humanize.ParseTime("2000-01-01 "+text, now.Location()); err == nil {
			today = now.In(t.Location())
		}
		text = today.Format(time.DateOnly) + " " + text
	}
	p.time, err = humanize.ParseTime(text, now.Location())
	if errors.Is(err, humanize.ErrNotATime) {
		return p, Usagef("--at %s: expected a version, a time such as 2026-05-01T09:30 or 09:30 (today), or an age such as 5m or 2d", given)
	} else if err != nil {
		return p, Usagef("--at %s %v", given, err)
	}
	return p, nil
}
