package humanize

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"
)

// Errors of ParseTime to which the caller adds its own remedy.
var (
	ErrNotATime = errors.New("is not a time")
	ErrNoZone   = errors.New("has no time zone")
)

var (
	// timePattern splits a time into its date, hour, minute, second, fraction, AM or PM, and zone.
	timePattern = regexp.MustCompile(
		`(?i)^(.+?)(?:T|,? +)(\d\d?):(\d\d)(?::(\d\d)([.,]\d+)?)?(?: ?([AP]M)\b)? *(.*)$`)
	// offsetPattern allows an abbreviation after the offset, as Go prints it.
	offsetPattern = regexp.MustCompile(`^([+-])(\d\d?)(?::?([0-5]\d))?(?: [A-Z]{3,5})?$`)
	// dateLayouts includes both orders of 1/2/2030. With dots, the day always comes first.
	dateLayouts = []string{
		"2006-1-2", "2006/1/2", "2006.1.2", "2.1.2006", "1/2/2006", "2/1/2006", "1-2-2006", "2-1-2006",
		"2-Jan-2006", "2 Jan 2006", "Mon, 2 Jan 2006", "Jan 2 2006", "Jan 2, 2006",
		"2 January 2006", "January 2, 2006",
	}
)

// ParseTime parses a date, with or without a time of day, in RFC 3339 or as SQL databases and
// spreadsheets write it. A time without a zone is in local; if local is nil, that is ErrNoZone.
// ParseTime never guesses: it rejects 1/2/2030, a zone such as CST, and a time that a change of the
// zone's offset skips or repeats. An error is the rest of a sentence whose subject is the text.
func ParseTime(text string, local *time.Location) (time.Time, error) {
	text = strings.Join(strings.Fields(text), " ") // also replaces the no-break space before PM
	m := timePattern.FindStringSubmatch(text)
	if m == nil {
		m = []string{"", text, "0", "00", "", "", "", ""}
	}
	date, err := parseDate(m[1])
	if err != nil {
		return time.Time{}, err
	}
	layout, half := "15:04:05", strings.ToUpper(m[6])
	if half != "" {
		layout = "3:04:05PM"
	}
	clock, err := time.Parse(layout, m[2]+":"+m[3]+":"+cmp.Or(m[4], "00")+m[5]+half)
	if err != nil {
		return time.Time{}, ErrNotATime
	}
	if m[7] != "" {
		if local, err = ParseZone(m[7]); err != nil {
			return time.Time{}, fmt.Errorf("has an unknown or ambiguous time zone: %w", err)
		}
	} else if local == nil {
		return time.Time{}, ErrNoZone
	}
	t := time.Date(date.Year(), date.Month(), date.Day(),
		clock.Hour(), clock.Minute(), clock.Second(), clock.Nanosecond(), local)
	if t.Format(time.TimeOnly) == clock.Format(time.TimeOnly) {
		return t, checkNotRepeated(t)
	}
	if m[0] != "" {
		return t, fmt.Errorf("does not exist in its time zone, whose clocks skipped it: add an offset, as in %s", t.Format(time.RFC3339))
	}
	if t.Day() != date.Day() { // the clocks skipped midnight, so the day began when they changed
		_, t = t.ZoneBounds()
	}
	return t, nil
}

func parseDate(text string) (date time.Time, err error) {
	err = ErrNotATime
	for _, layout := range dateLayouts {
		d, failed := time.Parse(layout, text)
		switch {
		case failed != nil:
		case err == nil && !d.Equal(date):
			return d, fmt.Errorf("is ambiguous: write the date as %s or %s", date.Format(time.DateOnly), d.Format(time.DateOnly))
		default:
			date, err = d, nil
		}
	}
	return date, err
}

// checkNotRepeated returns an error if the clocks of t's zone showed its time twice.
func checkNotRepeated(t time.Time) error {
	_, offset := t.Zone()
	for _, near := range []time.Time{t.Add(-Day), t.Add(Day)} {
		_, other := near.Zone()
		twin := t.Add(time.Duration(offset-other) * time.Second)
		if other != offset && twin.Format(time.DateTime) == t.Format(time.DateTime) {
			return fmt.Errorf("is ambiguous, because the clocks were set back: use %s or %s", t.Format(time.RFC3339), twin.Format(time.RFC3339))
		}
	}
	return nil
}

// ParseZone parses UTC, an offset, or a name such as Europe/Berlin. It rejects abbreviations, of
// which several zones share one, and GMT+2, whose sign POSIX reverses.
func ParseZone(text string) (*time.Location, error) {
	if upper := strings.ToUpper(text); upper == "Z" || upper == "UTC" || upper == "GMT" {
		return time.UTC, nil
	}
	if m := offsetPattern.FindStringSubmatch(text); m != nil {
		offset, _ := time.ParseDuration(m[1] + m[2] + "h" + cmp.Or(m[3], "0") + "m")
		if offset.Abs() < Day {
			return time.FixedZone("", int(offset.Seconds())), nil
		}
	}
	if strings.Contains(text, "/") {
		if zone, err := time.LoadLocation(text); err == nil {
			return zone, nil
		}
	}
	return nil, errors.New("use UTC, an offset such as +02:00, or a name such as Europe/Berlin")
}
