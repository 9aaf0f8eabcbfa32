//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func TestPlantedDormancyBugsShow(t *testing.T) {
	defer canary.Plant("")
	for bug, harmed := range dormancyRules() {
		canary.Plant(bug)
		if !(plantedCase{bug, harmed}).detected(t) {
			t.Errorf("%s was not detected", bug)
		}
	}
}
