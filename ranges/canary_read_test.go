//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func TestPlantedReadBugsShow(t *testing.T) {
	defer canary.Plant("")
	rules := readRules()
	for _, bug := range canary.ReadBugs() {
		if canary.Plant(bug); !rules[bug](t) {
			t.Errorf("%s was not detected", bug)
		}
	}
}
