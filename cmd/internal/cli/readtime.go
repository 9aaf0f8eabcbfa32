package cli

import (
	"cmp"
	"regexp"
	"strconv"
	"strings"
	"time"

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
	// layout is that of a time without a zone, which is local. It is empty for other forms.
	layout string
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

// ParseTimestamp parses an --at flag into the last timestamp that a read with it would include. It
// rejects a local time that a change of the zone's offset skips or repeats, because a guess would
// be off by an hour.
func ParseTimestamp(text string, now time.Time) (hlc.Timestamp, error) {
	p, err := parsePointInTime(text, now)
	if err != nil || p.version != 0 {
		return hlc.Timestamp(p.version), err
	}
	if p.layout != "" {
		if err := p.checkUnambiguous(text); err != nil {
			return 0, err
		}
	}
	ms := p.time.UnixMilli()
	if ms < 0 || ms >= 1<<(64-hlc.LogicalBits)-1 {
		return 0, Usagef("--at %s: the year %d is out of range", text, p.time.Year())
	}
	return hlc.New(ms+1, 0) - 1, nil
}

// checkUnambiguous returns an error unless the local clock showed the time exactly once.
func (p pointInTime) checkUnambiguous(text string) error {
	typed, _ := time.Parse(p.layout, text) // it has been parsed before
	if p.layout != time.DateOnly && typed.Format(time.TimeOnly) != p.time.Format(time.TimeOnly) {
		return Usagef("--at %s does not exist in the local time zone, whose clocks skipped it: add an offset, as in %s", text, p.time.Format(time.RFC3339))
	}
	_, offset := p.time.Zone()
	for _, near := range []time.Time{p.time.Add(-humanize.Day), p.time.Add(humanize.Day)} {
		_, other := near.Zone()
		twin := p.time.Add(time.Duration(offset-other) * time.Second)
		if other != offset && twin.Format(time.DateTime) == p.time.Format(time.DateTime) {
			return Usagef("--at %s is ambiguous, because the local clocks were set back: use %s or %s", text, p.time.Format(time.RFC3339), twin.Format(time.RFC3339))
		}
	}
	return nil
}

var (
	spokenAge = regexp.MustCompile(`^([\d.]+) ?(sec|second|min|minute|hr|hour|day|week)s?$`)
	zonedTime = regexp.MustCompile(`^(.*\d:\d\d[\d.,]*) ?(?:UTC|GMT|[Zz]|([+-]\d\d):?(\d\d)?)$`)
)

// standardSpelling rewrites other common forms of an age or a time zone, such as "5 minutes ago",
// "UTC" and "+0200". Abbreviations such as CST are ambiguous, so they stay invalid.
func standardSpelling(text string) string {
	if text == "now" {
		return "0s"
	}
	if m := zonedTime.FindStringSubmatch(text); m != nil {
		if m[2] == "" {
			return m[1] + "Z"
		}
		return m[1] + m[2] + ":" + cmp.Or(m[3], "00")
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
	for _, layout := range []string{
		time.RFC3339, "2006-01-02 15:04:05Z07:00", "2006-01-02T15:04Z07:00", "2006-01-02 15:04Z07:00",
		"2006-01-02T15:04:05", "2006-01-02 15:04:05", "2006-01-02T15:04", "2006-01-02 15:04",
		time.DateOnly,
	} {
		if t, err := time.ParseInLocation(layout, text, now.Location()); err == nil {
			if strings.HasSuffix(layout, "Z07:00") {
				layout = ""
			}
			return pointInTime{time: t, layout: layout}, nil
		}
	}
	for _, layout := range []string{time.TimeOnly, "15:04"} {
		if t, err := time.Parse(layout, text); err == nil {
			year, month, day := now.Date()
			return pointInTime{layout: layout, time: time.Date(year, month, day,
				t.Hour(), t.Minute(), t.Second(), t.Nanosecond(), now.Location())}, nil
		}
	}
	for _, layout := range []string{"15:04:05Z07:00", "15:04Z07:00"} {
		if t, err := time.ParseInLocation(layout, text, time.UTC); err == nil {
			year, month, day := now.In(t.Location()).Date()
			return pointInTime{time: t.AddDate(year, int(month)-1, day-1)}, nil
		}
	}
	return p, Usagef("--at %s: expected a version, a time such as 2026-05-01T09:30 or 09:30 (today), or an age such as 5m or 2d", given)
}
