//go:build canary

package sim

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

var (
	canarySeeds  = flag.Int("sim.canary-seeds", 150, "maximum number of seeds to search for each planted bug")
	canaryRecord = flag.Bool("sim.canary-record", false, "save the seeds that the search finds in "+seedFile)
)

// seedFile maps each planted bug to a run that is known to catch it. The entries only save time:
// any change to the event order can invalidate one, and catch then searches again.
const seedFile = "testdata/canary_seeds.json"

// canaryRun identifies a run by its seed and its index among the variants passed to catch.
type canaryRun struct {
	Seed    uint64 `json:"seed"`
	Variant int    `json:"variant,omitempty"`
}

// shortBugs maps the bugs that -short plants to the checkers that catch them, one for each.
var shortBugs = map[canary.Bug]string{
	canary.ForeignTerm:              "replica states",
	canary.BlindUnmarked:            "consistency checks",
	canary.LeaseRevives:             "leases",
	canary.WriteBelowClock:          "order of reads and writes",
	canary.FrozenServes:             "range bounds and merges",
	canary.StaleRow:                 "acknowledged writes",
	canary.NoLatchWait:              "linearizability",
	canary.CopyAnswersEarly:         "follower reads",
	canary.TailForgetsFlight:        "watches",
	canary.RetryTwice:               "reported outcomes",
	canary.TxnRefreshMissesVersions: "serializability",
	canary.TxnRecordGoesEarly:       "locks and commit records",
	canary.TxnWaitsForLocks:         "the product's assertions",
	canary.MergeUnsealed:            "convergence",
	canary.SessionNotesKept:         "sessions",
	canary.SingleUseForgetsAborts:   "single-use IDs",
	canary.ModeCheckedAtAdmission:   "modes",
	canary.BackupRecordsEarly:       "backup checkpoints",
	canary.BackupEndsUnresolved:     "backup contents",
	canary.GapOutlivesWrite:         "queues",
	canary.ReadAheadSkips:           "spans",
	canary.ScanMissesUnapplied:      "etcd transactions that scan",
	canary.HandshakeIgnoresRollback: "disk rollbacks",
	canary.SnapshotUnchecked:        "reads of several keys",
	canary.ViewSkipsClocks:          "views",
	canary.HoldBlocksNothing:        "holds",
	canary.AddsTwice:                "sums",
	canary.MarkSurvivesLoad:         "marks",
}

func skipIfShort(t *testing.T, bug canary.Bug) {
	t.Helper()
	if testing.Short() && shortBugs[bug] == "" {
		t.Skip("-short plants one bug for each checker")
	}
}

// catch plants a bug and requires some run to fail. It tries the recorded run first, and then every
// variant of each seed in turn.
func catch(t *testing.T, bug canary.Bug, variants ...func(seed uint64) Options) {
	t.Helper()
	skipIfShort(t, bug)
	canary.Plant(bug)
	defer canary.Plant("")
	catches := func(r canaryRun) bool {
		var err error
		t.Run(fmt.Sprint(r.Seed), func(t *testing.T) {
			err = runSeed(t, variants[r.Variant](r.Seed)).Err
		})
		if err != nil {
			t.Logf("caught by seed %d: %.400s", r.Seed, err)
		}
		return err != nil
	}
	recordedSeeds.tried++
	recorded, ok := loadSeeds(t)[bug]
	if ok && recorded.Variant < len(variants) && catches(recorded) {
		return
	}
	recordedSeeds.stale++
	for seed := range uint64(*canarySeeds) {
		for variant := range variants {
			if r := (canaryRun{seed + 1, variant}); r != recorded && catches(r) {
				recordSeed(t, bug, r)
				return
			}
		}
	}
	t.Errorf("%s was not caught within %d seeds", bug, *canarySeeds)
}

func loadSeeds(t *testing.T) (seeds map[canary.Bug]canaryRun) {
	t.Helper()
	data, err := os.ReadFile(seedFile)
	if err == nil {
		err = json.Unmarshal(data, &seeds)
	}
	if err != nil {
		t.Fatal(err)
	}
	return seeds
}

func recordSeed(t *testing.T, bug canary.Bug, r canaryRun) {
	t.Helper()
	if !*canaryRecord {
		t.Logf("the entry for %s in %s is missing or stale: pass -sim.canary-record to save %+v",
			bug, seedFile, r)
		return
	}
	seeds := loadSeeds(t)
	seeds[bug] = r
	data, err := json.MarshalIndent(seeds, "", "\t")
	if err == nil {
		err = os.WriteFile(seedFile, append(data, '\n'), 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
}
