package backupcmd

import (
	"testing"
	"time"
)

func TestRetentionSpellings(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]time.Duration{
		"7d": 7 * day, "4w": 28 * day, "1.5d": 36 * time.Hour, "1w2d12h": 9*day + 12*time.Hour,
		"90m": 90 * time.Minute, "60s": time.Minute,
		// These are rejected.
		"": 0, "7": 0, "0d": 0, "-1d": 0, "1d-1h": 0, "d": 0, "NaNd": 0, "1e9w": 0, "3m": 0, "3M": 0, "1y": 0,
	} {
		var r retention
		if err := r.Set(text); time.Duration(r.period) != want || (err == nil) != (want != 0) {
			t.Errorf("%q: got %v (%v), want %v", text, time.Duration(r.period), err, want)
		}
	}
}
