package record

import "testing"

// An agent that missed the marker would go on extending a timeline that cannot be restored.
func TestTheStoredMarkerOfAFailedVerificationIsTheReleasedOne(t *testing.T) {
	t.Parallel()
	const released = "flotilla backup verify found the present unrestorable: "
	if got := (&Backup{Problem: FailedVerification + "x"}).encode().GetProblem(); got != released+"x" {
		t.Errorf("the record stores %q, but released agents look for %q", got, released)
	}
}
