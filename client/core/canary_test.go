//go:build canary

package core

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func TestCanaryRounds(t *testing.T) {
	defer canary.Plant("")
	for bug, check := range map[canary.Bug]func() error{
		canary.SnapshotUnchecked:    checkRandomRounds,
		canary.SnapshotAnyStamp:     checkRandomRounds,
		canary.SnapshotLateStamp:    checkRandomRounds,
		canary.SnapshotTrustsHold:   checkRandomRounds,
		canary.SnapshotNeverHolds:   checkBusyRounds,
		canary.SnapshotAgeRenewed:   checkAgeSurvives,
		canary.SnapshotIgnoresLocks: checkUncertifiedPage,
	} {
		if canary.Plant(bug); check() == nil {
			t.Errorf("%s was not caught", bug)
		}
	}
}
