package server

import (
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/nodelease"
)

func TestALongLinkIsReportedWithASupportDurationThatFits(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	advice := func(p nodelease.Status, duration time.Duration) string {
		peers := []nodelease.Status{{Node: 2, MinRoundTrip: ms}, p}
		return longLinkAdvice(peers, duration, nodelease.DefaultInterval)
	}
	for roundTrip := 130 * ms; roundTrip < 2*time.Second; roundTrip += 10 * ms {
		far := nodelease.Status{Node: 3, MinRoundTrip: roundTrip}
		text := advice(far, nodelease.DefaultDuration)
		value, err := time.ParseDuration(text[strings.LastIndex(text, " ")+1:])
		if err != nil || !strings.Contains(text, "n3") || value > maxSupport {
			t.Fatalf("round trip of %v: %q", roundTrip, text)
		}
		if again := advice(far, value); again != "" {
			t.Fatalf("with the recommended %v: %q", value, again)
		}
	}
	for name, p := range map[string]nodelease.Status{
		"short link":     {Node: 3, MinRoundTrip: 100 * ms},
		"one late grant": {Node: 3, MinRoundTrip: ms, RoundTrip: time.Second},
		"dead node":      {Node: 3, MinRoundTrip: time.Second, SupportLeft: -time.Minute},
	} {
		if text := advice(p, nodelease.DefaultDuration); text != "" {
			t.Errorf("%s: %q", name, text)
		}
	}
}
