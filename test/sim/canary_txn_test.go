//go:build canary

package sim

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// transacting configures a run with many transactions and little other load. Exchanging frames
// synchronizes hybrid clocks, so it uses many machines and few frames to maximize the skew between
// leaders.
func transacting(seed uint64) Options {
	o := baseOptions(seed)
	o.Duration, o.Nodes, o.Clients, o.Think = 40*time.Second, maxMachines, 1, time.Second
	o.Promise, o.SupportInterval, o.MaxSplits = 5*time.Second, 1500*time.Millisecond, 16
	o.Txns = Transacting{Clients: 5, Think: 10 * time.Millisecond, Deaths: 0.05}
	return o
}

// TestPlantedTransactionBugsAreCaughtByChance plants the transaction bugs that random faults expose
// within a bounded number of seeds. TxnLostUpdate and TxnReadsUnchecked are in client.Txn itself,
// so catching them proves that the simulator runs the production code.
func TestPlantedTransactionBugsAreCaughtByChance(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.TxnReadPassesLock, canary.TxnRefreshEarly, canary.TxnRefreshMissesVersions,
		canary.TxnRefreshMissesLocks, canary.TxnCommitsBelowLocks, canary.TxnReadsUnchecked,
		canary.TxnLocksNotLoaded, canary.TxnAbortUnasked, canary.TxnRefreshClockStays,
		canary.TxnAbortUnwritten, canary.TxnLostUpdate, canary.TxnRefreshTrustsMemory,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, transacting) })
	}
}

// TestPlantedTransactionBugsAreCaughtAfterMishaps uses targeted faults to catch the bugs that need
// a fault between two steps of a commit, or many ranges.
func TestPlantedTransactionBugsAreCaughtAfterMishaps(t *testing.T) {
	for _, c := range []struct {
		bug   canary.Bug
		needs TargetedFaults
	}{
		{canary.TxnResolveClockStays, Partitions},     // no frame carries the commit timestamp
		{canary.TxnReadNotRaised, Partitions},         // likewise, and a get overtakes the resolution
		{canary.TxnWritesBelowReads, Partitions},      // no frame carries the floor's timestamp
		{canary.TxnRecordGoesEarly, Stalls},           // locks remain long after their commit
		{canary.TxnCommitsAborted, Stalls},            // the batch arrives after a node has aborted it
		{canary.TxnReadsBeforeLocks, HandOvers},       // a read arrives before the locks are loaded
		{canary.TxnResolvedUnconfirmed, StaleLeaders}, // the resolve request reaches the old leader
		{canary.TxnWaitsForLocks, 0},                  // two transactions lock the same two ranges
	} {
		t.Run(string(c.bug), func(t *testing.T) {
			catch(t, c.bug, func(seed uint64) Options { return unlucky(seed, c.needs) })
		})
	}
}
