package sim

import (
	"fmt"
	"testing"
)

func withGateways(seed uint64) Options {
	o := Derive(seed)
	o.Gateways, o.Txns.Late = 3, false
	return o
}

func TestSingleUseIDsThroughFaults(t *testing.T) {
	for i := range uint64(*seedsFlag+4) / 5 {
		seed := *firstFlag + i
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := runSeed(t, withGateways(seed))
			if r.Err != nil {
				t.Fatal(r.Err)
			}
			for _, name := range []string{"requests_applied", "requests_found", "requests_aborted"} {
				if r.Counters[name] == 0 {
					t.Errorf("%s never happened", name)
				}
			}
		})
	}
}
