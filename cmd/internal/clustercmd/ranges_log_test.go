package clustercmd

import "testing"

func TestAnEmptyLogHasNoSpan(t *testing.T) {
	for last, want := range map[uint64]string{301: "empty", 302: "302-302", 400: "302-400"} {
		if got := (replicaReport{FirstIndex: 302, LastIndex: last}).logSpan(); got != want {
			t.Errorf("last index %d: got %q, want %q", last, got, want)
		}
	}
}
