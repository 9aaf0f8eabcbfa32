//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func backupRun(seed uint64) Options { return withBackups(baseOptions(seed)) }

// TestPlantedBackupBugsAreCaught requires random runs to find each backup bug within a bounded
// number of seeds. Restores and recoveries are not simulated, so their bugs have scenario tests in
// packages ranges and recovery.
func TestPlantedBackupBugsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.BackupEndsUnresolved, canary.WatchResolvesUnconfirmed, canary.BackupRecordsEarly,
		canary.BackupAcceptsHole, canary.BackupPartMislabelled, canary.BackupReusesChanged,
		canary.CompactionCutsBackup,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, backupRun) })
	}
}
