package sim

import (
	"fmt"
	"testing"
)

func withModes(seed uint64) Options {
	o := Derive(seed)
	o.Modes, o.Expiry = true, false
	return o
}

func TestModesThroughFaults(t *testing.T) {
	for i := range uint64(*seedsFlag+4) / 5 {
		seed := *firstFlag + i
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			if r := runSeed(t, withModes(seed)); r.Err != nil || r.Counters["modes_checked"] == 0 {
				t.Fatalf("after %d checks: %v", r.Counters["modes_checked"], r.Err)
			}
		})
	}
}
