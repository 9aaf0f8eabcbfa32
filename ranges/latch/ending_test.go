package latch

import "testing"

type outcomeRecorder struct{ outcome string }

func (r *outcomeRecorder) Granted() { r.outcome = "granted" }
func (r *outcomeRecorder) Aborted() { r.outcome = "aborted" }

func TestLockRequestWaitsForLocksOnlyWhileTheirResolutionIsInFlight(t *testing.T) {
	t.Parallel()
	for _, want := range []string{"granted", "aborted"} {
		var l Latches
		var next outcomeRecorder
		lock := func(owner int) *Hold { return &Hold{Keys: []string{"k"}, Exclusive: true, Owner: owner} }
		first := lock(1)
		l.Lock(first, new(outcomeRecorder))
		if l.Lock(lock(2), &next) < 0 {
			t.Fatal("a request waits for an undecided transaction")
		}
		l.SetEnding(first, true)
		if taken := l.Lock(lock(2), &next); taken >= 0 || next.outcome != "" {
			t.Fatalf("the request does not wait for the resolution: %d, %q", taken, next.outcome)
		}
		if want == "granted" {
			l.Release(first)
		} else {
			l.SetEnding(first, false)
		}
		if l.Resume(); next.outcome != want {
			t.Errorf("the request was %q, want %q", next.outcome, want)
		}
	}
}
