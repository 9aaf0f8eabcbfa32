package main

import (
	"context"
	"errors"
	"math"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// fakeNode serves ten calls a second in order, and refuses those that do not fit in its queue.
func fakeNode(queueLength int) []largeRead {
	queue, serving := make(chan bool, queueLength), make(chan bool, 1)
	return slices.Repeat([]largeRead{func(ctx context.Context) error {
		select {
		case queue <- true:
		default:
			return errors.New("overloaded")
		}
		serving <- true
		defer func() { <-serving; <-queue }()
		select {
		case <-time.After(100 * time.Millisecond):
		case <-ctx.Done():
		}
		return ctx.Err()
	}}, 4)
}

func TestOverloadTellsSheddingFromCollapse(t *testing.T) {
	for queueLength, want := range map[int]string{
		4:    "pass: 0 failed at 0.5, 100% of the peak at 4",
		1000: "FAIL: 0 failed at 0.5",
	} {
		synctest.Test(t, func(t *testing.T) {
			window := func() *loadWindow {
				const deadline = 990 * time.Millisecond
				return &loadWindow{deadline: deadline, warmup: time.Second, duration: 3 * time.Second}
			}
			capacity := window().closedLoop(t.Context(), fakeNode(queueLength)).rate
			if math.Abs(capacity-10) > 0.01 {
				t.Fatalf("capacity %v, want 10", capacity)
			}
			multiples := []float64{0.5, 1, 4}
			var outcomes []outcome
			for _, m := range multiples {
				outcomes = append(outcomes, window().openLoop(t.Context(), fakeNode(queueLength), m*capacity))
			}
			if got, _ := overloadVerdict(multiples, outcomes); !strings.HasPrefix(got, want) {
				t.Errorf("got %q from %v, want %q", got, outcomes, want)
			}
		})
	}
}

func TestOverloadVerdict(t *testing.T) {
	for want, c := range map[string]struct {
		multiples []float64
		outcomes  []outcome
	}{
		"pass: 70% of the peak at 4":   {[]float64{1, 4}, []outcome{{rate: 100}, {rate: 70}}},
		"FAIL: 69% of the peak at 4":   {[]float64{1, 2, 4}, []outcome{{rate: 9}, {rate: 100}, {rate: 69.9}}},
		"FAIL: 0% of the peak at 4":    {[]float64{1, 4}, []outcome{{}, {}}},
		"FAIL: 50% of the peak at 4":   {[]float64{4}, []outcome{{offered: 40, rate: 5}}},
		"FAIL: 1 failed at 0.5":        {[]float64{0.5}, []outcome{{rate: 5, failed: 1}}},
		"FAIL: the node died at 2":     {[]float64{2}, []outcome{{rate: 5, died: true}}},
		"no target at these multiples": {[]float64{2}, []outcome{{rate: 5}}},
	} {
		got, passed := overloadVerdict(c.multiples, c.outcomes)
		if got != want || passed == strings.HasPrefix(want, "FAIL") {
			t.Errorf("got %q and %v, want %q", got, passed, want)
		}
	}
}

func TestAMissedTargetFailsASectionWithCompleteTables(t *testing.T) {
	missed := errors.New("too slow")
	text, err := measureSection(t.Context(), &options{}, section{run: func(b *bench) {
		b.table("Rates.", "calls/s").row("1")
		b.missed = missed
	}}, 0)
	if !errors.Is(err, missed) || !strings.Contains(text, "| 1 |") || strings.Contains(text, "ended early") {
		t.Errorf("got %v with\n%s", err, text)
	}
}
