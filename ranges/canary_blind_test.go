//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// plantedBlindPuts lists the rules of blind puts, each with the scenario that fails without it.
func plantedBlindPuts() []plantedCase {
	return []plantedCase{
		{canary.BlindRetry, func(t *testing.T) bool {
			return blindRetryApplies(t, func(w *world, l *node) { w.transfer(2, l.id%3+1) })
		}},
		{canary.BlindUnmarked, func(t *testing.T) bool {
			w := oneNode(t, blindAtOnce)
			w.misestimate()
			w.maintain(recountSteps)
			return w.stats(2).Keys != 3
		}},
		{canary.CorrectsTwice, func(t *testing.T) bool {
			return correctedTwice(t, false) && correctedTwice(t, true)
		}},
	}
}
