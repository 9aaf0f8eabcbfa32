//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func TestPlantedExpiryBugsShow(t *testing.T) {
	defer canary.Plant("")
	for bug, broken := range expiryRules() {
		if canary.Plant(canary.Bug(bug)); !broken(t) {
			t.Errorf("%s was not detected", bug)
		}
	}
}
