package humanize

import (
	"fmt"
	"strings"
	"testing"
	"time"
	_ "time/tzdata"
)

func TestParseTimeAcceptsWhatDatabasesAndSpreadsheetsWrite(t *testing.T) {
	t.Parallel()
	for want, texts := range map[string][]string{
		"2030-01-31T13:05:00Z": {
			"2030-01-31T13:05:00Z", "2030-01-31t13:05:00z", "2030-01-31 13:05:00Z", " 2030-01-31  13:05 UTC ",
			"2030-01-31 13:05:00+00", "2030-01-31 18:35:00+05:30", "2030-01-31 08:05:00.0000000 -05:00",
			"2030-01-31 08:05:00 -5:00", "2030-01-31 09:35:00-0330", "2030-01-31 14:05:00 +0100 CET",
			"2030-01-31 14:05:00 Europe/Berlin", "Thu, 31 Jan 2030 13:05:00 GMT", "31-JAN-2030 01:05:00 PM UTC",
			// in the local zone
			"2030-01-31 15:05:00", "2030-01-31T15:05", "2030/1/31 15:05", "31.01.2030 15:05", "31/01/2030 15:05",
			"1/31/2030 3:05:00 PM", "1/31/2030, 3:05\u202fpm", "Jan 31 2030  3:05PM", "January 31, 2030 15:05",
		},
		"2030-01-31T13:05:00.25Z": {"2030-01-31 13:05:00.250+00", "2030-01-31 15:05:00,25"},
		"2030-02-01T22:00:00Z":    {"2030-02-02", "2/2/2030", "2 Feb 2030 12:00 AM"},
		"2030-01-31T22:00:00Z":    {"01.02.2030"},
		"2018-11-04T03:30:00Z":    {"2018-11-04 01:30 America/Sao_Paulo"},
	} {
		for _, text := range texts {
			got, err := ParseTime(text, time.FixedZone("", 2*3600))
			if err != nil || got.UTC().Format(time.RFC3339Nano) != want {
				t.Errorf("%q is %v, want %s: %v", text, got.UTC(), want, err)
			}
		}
	}
	zone, _ := ParseZone("America/Sao_Paulo") // its clocks skipped this midnight
	if got, err := ParseTime("2018-11-04", zone); got.Format(time.DateTime) != "2018-11-04 01:00:00" {
		t.Errorf("the day begins at %v: %v", got, err)
	}
}

func TestParseTimeNeverGuesses(t *testing.T) {
	t.Parallel()
	for want, texts := range map[string][]string{
		"has no time zone":         {"2030-01-31 12:00:00", "2030-01-31T12:00", "2030-01-31"},
		"2030-01-02 or 2030-02-01": {"1/2/2030 12:00Z", "01-02-2030"},
		"ambiguous time zone": {
			"2030-01-31 12:00 CST", "2030-01-31 12:00 EST", "2030-01-31 12:00 GMT+2", "2030-01-31 12:00+25",
			"2030-01-31 12:00+02:60", "2030-01-31 12:00 Mars/Base", "2030-01-31 12:00:001",
		},
		"set back":       {"2026-10-25 02:30 Europe/Berlin"},
		"does not exist": {"2026-03-29 02:30 Europe/Berlin"},
		"is not a time": {
			"", "1896091200", "47514.5", "1/31/30 12:00Z", "2030-02-30 12:00Z", "2030-01-31 24:00Z",
			"2030-01-31 13:00 PM UTC", "0000-00-00 00:00:00", "12:00Z",
		},
	} {
		for _, text := range texts {
			if got, err := ParseTime(text, nil); !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("%q is %v, want an error with %q: %v", text, got, want, err)
			}
		}
	}
}
