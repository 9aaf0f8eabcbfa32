//go:build canary

package server

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// Not parallel, because the planted bug is global.
func TestPlantedBugsInRequestIDsShow(t *testing.T) {
	defer canary.Plant("")
	for bug, check := range requestRules() {
		t.Run(string(bug), func(t *testing.T) {
			if canary.Plant(bug); check(t) == nil {
				t.Error("the planted bug was not detected")
			}
		})
	}
}
