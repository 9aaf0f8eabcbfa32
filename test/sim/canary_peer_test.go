//go:build canary

package sim

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// With the bug, a node keeps its wrong time and persists a clock bound ten minutes ahead, which
// locks it out of the cluster. TestARestartedNodeAdoptsTheMajoritysTime runs the same scenario
// without the bug.
func TestPlantedClockAgreementBugIsCaught(t *testing.T) {
	skipIfShort(t, canary.ClockSkipsQuorum)
	canary.Plant(canary.ClockSkipsQuorum)
	defer canary.Plant("")
	err := restartsWithWrongClock(t, 401, 10*time.Minute).Err
	if err == nil {
		t.Fatalf("%s was not caught", canary.ClockSkipsQuorum)
	}
	t.Logf("%.400s", err)
}

func TestPlantedHandshakeBugIsCaught(t *testing.T) {
	catch(t, canary.HandshakeIgnoresRollback, func(seed uint64) Options {
		o := baseOptions(seed)
		o.Rollbacks = true
		return o
	})
}
