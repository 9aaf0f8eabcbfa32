package cli

import (
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

func TestParseReadTime(t *testing.T) {
	t.Parallel()
	zone := time.FixedZone("here", 2*3600)
	now := time.Date(2026, 5, 1, 12, 0, 0, 0, zone)
	at := func(day, hour, minute, second, ms int) client.ReadOption {
		return client.AtTime(time.Date(2026, 5, day, hour, minute, second, ms*1e6, zone))
	}
	for text, want := range map[string]client.ReadOption{
		"462817237401600003":      client.AtVersion(462817237401600003),
		"10s":                     at(1, 11, 59, 50, 0),
		"-5m":                     at(1, 11, 55, 0, 0),
		"2d":                      at(-1, 12, 0, 0, 0),
		"-1w1d2h":                 at(-7, 10, 0, 0, 0),
		"1h30m":                   at(1, 10, 30, 0, 0),
		"2026-05-01 9:30 AM":      at(1, 9, 30, 0, 0),
		"2026-05-01T09:30:15.250": at(1, 9, 30, 15, 250),
		"2026-05-01 09:30:15":     at(1, 9, 30, 15, 0),
		"2026-05-01T09:30":        at(1, 9, 30, 0, 0),
		"2026-05-01 09:30":        at(1, 9, 30, 0, 0),
		"2026-05-01":              at(1, 0, 0, 0, 0),
		"09:30":                   at(1, 9, 30, 0, 0),
		"9:30:15":                 at(1, 9, 30, 15, 0),
	} {
		got, err := parseReadTime(text, now)
		if err != nil || got != want {
			t.Errorf("%q is %v, want %v: %v", text, got, want, err)
		}
	}
	utc, err := parseReadTime("2026-05-01T07:30:00Z", now)
	if err != nil || utc != client.AtTime(time.Date(2026, 5, 1, 7, 30, 0, 0, time.UTC)) {
		t.Errorf("a time in UTC is %v: %v", utc, err)
	}
	for _, text := range []string{
		"1", "1777620600", "yesterday", "2026-13-01", "5 months", "-", "+5m", "+2d", "d", "1e9w",
	} {
		if got, err := parseReadTime(text, now); err == nil || !strings.Contains(err.Error(), "--at "+text) {
			t.Errorf("%q is %v: %v", text, got, err)
		}
	}
}

func TestParseTimestampAcceptsCommonSpellings(t *testing.T) {
	t.Parallel()
	now := time.Date(2026, 5, 2, 1, 0, 0, 0, time.FixedZone("here", 2*3600))
	for utc, texts := range map[string][]string{
		"2026-05-01 23:00:00": {"now", "0s"},
		"2026-05-01 22:45:00": {"15m ago", "15 minutes ago", "15min", "900 seconds", "0.25 hours ago"},
		"2026-04-24 23:00:00": {"1 week ago", "7 days", "7d ago"},
		"2026-05-01 07:30:00": {
			"2026-05-01 07:30:00 UTC", "2026-05-01 07:30 GMT", "2026-05-01T07:30:00.000z",
			"2026-05-01T09:30:00+02:00",
			"2026-05-01T09:30:00+0200", "2026-05-01 09:30:00 +0200", "2026-05-01 09:30:00+02",
			"2026-05-01 02:00 -05:30", "07:30Z", "07:30:00 UTC", "02:30-05:00",
		},
	} {
		want, _ := time.Parse(time.DateTime, utc)
		for _, text := range texts {
			if got, err := ParseTimestamp(text, now); err != nil || got.Wall() != want.UnixMilli() {
				t.Errorf("%q is %v, want %s UTC: %v", text, time.UnixMilli(got.Wall()).UTC(), utc, err)
			}
		}
	}
	for _, text := range []string{"2026-05-01 09:30 CST", "09:30 ago", " ago", "25:00 UTC"} {
		if got, err := ParseTimestamp(text, now); err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("%q is %v: %v", text, got, err)
		}
	}
}

func TestParseTimestampRejectsAmbiguousTimes(t *testing.T) {
	t.Parallel()
	berlin, err := time.LoadLocation("Europe/Berlin")
	if err != nil {
		t.Fatal(err)
	}
	now := time.Date(2026, 10, 25, 12, 0, 0, 0, berlin) // the clocks went from 03:00 back to 02:00
	for text, want := range map[string]string{
		"02:30":            "2026-10-25T02:30:00+02:00",
		"2026-10-25 02:00": "2026-10-25T02:00:00+01:00",
		"2026-03-29T02:30": "does not exist",
		"1969-01-01":       "out of range",
	} {
		if got, err := ParseTimestamp(text, now); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q is %v, want an error with %q: %v", text, got, want, err)
		}
		if got, err := parseReadTime(text, now); err == nil && want != "out of range" {
			t.Errorf("a read at %q is at %v", text, got)
		}
	}
	for text, utc := range map[string]string{
		"01:59:59":                  "2026-10-24 23:59:59",
		"03:00":                     "2026-10-25 02:00:00",
		"2026-10-25T02:30:00+01:00": "2026-10-25 01:30:00",
		"10h":                       "2026-10-25 01:00:00",
	} {
		want, _ := time.Parse(time.DateTime, utc)
		got, err := ParseTimestamp(text, now)
		if err != nil || got.Wall() != want.UnixMilli() || (got+1).Wall() == got.Wall() {
			t.Errorf("%q is %v, want the end of the millisecond at %s UTC: %v", text, got, utc, err)
		}
	}
}
