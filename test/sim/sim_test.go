package sim

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"sort"
	"testing"
	"testing/cryptotest"
	"time"
)

var (
	seedsFlag  = flag.Int("sim.seeds", 40, "how many seeds TestSeeds runs")
	firstFlag  = flag.Uint64("sim.first", 1, "the first seed of TestSeeds")
	strideFlag = flag.Uint64("sim.stride", 1, "distance between seeds, to share them among processes")
	seedFlag   = flag.Uint64("sim.seed", 0, "the seed that TestReplay runs, with its trace")
	stormFlag  = flag.Bool("sim.storm", false, "run TestSeeds and TestReplay with more faults and calls")
	rewindFlag = flag.Bool("sim.rewind", false, "roll back one disk in each run")
	backupFlag = flag.Bool("sim.backups", false, "run a backup in each run without a disk rollback")
	limitFlag  = flag.Bool("sim.limits", false, "limit the loaded replicas in each run")
	readsFlag  = flag.Bool("sim.reads", false, "short runs that check only reads of several keys, and their writers")
	addsFlag   = flag.Bool("sim.additions", false, "short runs that check only counters, and their readers")
	logsFlag   = flag.Bool("sim.logs", false, "TestReplay shows the nodes' logs, too")
)

// sometimes lists the events that must occur at least once over a set of seeds, as evidence of
// coverage.
var sometimes = []string{
	"crashes", "crashes_between_commits", "snapshots_slow", "partitions", "one_way_cuts",
	"support_cuts", "pauses", "freezes", "slow_disks", "disk_stalls",
	"clock_steps", "elections", "transfers_stranded",
	"promises_expired", "promises_outlived", "supports_lapsed", "support_frames_late",
	"support_frames_refused", "leases_seen", "reads_by_lease", "reads_by_index",
	"reads_in_the_future", "reads_paused_before_fix", "reads_paused_before_stripes",
	"reads_paused_before_lease", "reads_paused_before_iterator", "reads_paused_before_check",
	"transfers", "splits", "snapshots_sent",
	"changes_watched", "watchers_stopped", "watch_streams_broken", "watches_ended_below-threshold",
	"snapshots_installed", "commands_ORDER_KIND_ADD_LEARNER", "commands_ORDER_KIND_PROMOTE",
	"commands_ORDER_KIND_REMOVE_LEARNER", "commands_ORDER_KIND_TRANSFER_LEADER",
	"streams_broken", "replies_lost", "retries_of_writes", "frames_lost", "frames_duplicated",
	"calls_conflict", "scans_of_registers", "scans_of_pairs", "atomic_batches",
	"increments", "inserts_found", "reads_of_hot_rows",
	"blind_puts", "estimates_wrong", "recounts",
	"merges", "merges_aborted", "merge_freezes", "merge_thaws", "load_splits", "swaps",
	"commands_ORDER_KIND_MERGE", "requests_for_merges", "requests_for_relocations",
	"requests_for_scatters", "requests_for_transfers", "drains", "machines_replaced",
	"outages", "rules_changed", "pauses_of_placement",
	"transactions_ok", "transactions_conflict", "transactions_locked", "transactions_abandoned",
	"coordinators_died", "turns_ok", "locks_of_commits_seen",
	"writes_torn", "sectors_lost",
	"names_created", "names_taken", "keyspaces_read", "procedures_unknown-outcome",
	"keyspaces_reclaimed", "keyspaces_revived", "modes_checked",
	"requests_applied", "requests_found", "requests_aborted",
	"queue_puts", "queue_commits", "queue_loads", "queue_takes", "queue_range_deletions",
	"queue_reads", "queue_reads_repeated", "etcd_scans",
	"span_scans", "span_scans_in_reverse", "span_pages_read_ahead", "span_deletions_in_batches",
	"span_deletions_interrupted",
	"unloads", "loads", "dormant_reads", "dormant_watches", "mark_comparisons_failed",
	"wakes_by_the_driver", "loads_without_a_leader", "crashes_after_unloads", "crashes_after_loads",
	"sleep_notices_lost", "sleep_notices_delayed", "sleep_notices_duplicated",
	"scans_of_dormant_ranges",
}

// sometimesInReads is like sometimes, and also applies to -sim.reads.
var sometimesInReads = []string{
	"holds", "snapshots_by_scan", "snapshots_by_GetAll", "snapshots_by_Txn", "snapshots_by_view",
}

// sometimesInAdditions is like sometimes, for -sim.additions.
var sometimesInAdditions = []string{
	"additions_checked", "additions_with_locks", "additions_with_a_sum", "additions_with_a_ttl",
	"additions_with_overlapping_locks", "additions_out_of_lock_order", "additions_that_share_a_version",
	"additions_without_an_answer", "additions_that_overflow", "follower_reads_of_counters",
	"coordinators_died", "transactions_abandoned", "elections", "merges", "replies_lost",
	"requests_applied", "requests_found", "changes_watched", "backup_moments_restored",
}

// sometimesWithoutRollbacks is like sometimes, for the features that -sim.rewind disables.
var sometimesWithoutRollbacks = []string{
	"expiries_checked",
	"expiring_writes", "expired_reads", "keys_expired_while_stopped", "keyspaces_compacted",
	"backup_agents_killed", "backup_records_lost", "backup_logs_overlapped", "backup_catch_ups",
	"backup_outages", "backup_requests_lost", "backup_responses_lost",
	"backup_bases", "backup_parts_reused", "backup_moments_restored", "backup_holes_refused",
}

// sometimesWithCorrections is like sometimes, for seeds that include Options.Corrections.
var sometimesWithCorrections = []string{
	"clocks_set_forward", "clocks_set_back", "clocks_adopted", "clocks_slowed",
	"restarts_after_corrections", "unexpired_reads",
}

func replayCommand(seed uint64) string {
	return fmt.Sprintf("go test ./test/sim -run TestReplay -sim.seed=%d -sim.storm=%v -sim.rewind=%v -sim.backups=%v -sim.limits=%v -sim.reads=%v -sim.additions=%v -v",
		seed, *stormFlag, *rewindFlag, *backupFlag, *limitFlag, *readsFlag, *addsFlag)
}

// withStorm adds faults and calls to a run, so that leases change often.
func withStorm(o Options) Options {
	o.FaultInterval, o.Think = o.FaultInterval/3, max(o.Think/4, time.Millisecond)
	return o
}

// options returns a seed's options, adjusted by the flags.
func options(seed uint64) Options {
	if *readsFlag {
		return deriveFocused(seed)
	}
	if *addsFlag {
		return deriveAdditions(seed)
	}
	o := Derive(seed)
	if *limitFlag {
		o = withDormancy(deriveFeatures(seed))
	}
	if *stormFlag {
		o = withStorm(o)
	}
	if *rewindFlag {
		o.Rollbacks, o.Expiry, o.Backups = true, false, false
	} else if *backupFlag {
		o = withBackups(o)
	}
	// Freezes can leave every node on a different time, which polls do not resolve.
	o.Corrections = !o.Freezes && !o.Rollbacks && !o.Backups
	o.ClockPolls = o.Corrections
	return o
}

// runSeed runs one seed, which also determines Raft's election jitter.
func runSeed(t *testing.T, o Options) Result {
	t.Helper()
	cryptotest.SetGlobalRandom(t, o.Seed)
	return Run(o)
}

// TestSeeds requires each seed to pass, and the set of seeds to cover every event in sometimes.
func TestSeeds(t *testing.T) {
	total := map[string]int{}
	began := time.Now()
	ran := 0
	for i := range *seedsFlag {
		seed := *firstFlag + uint64(i)**strideFlag
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := runSeed(t, options(seed))
			if r.Err != nil {
				t.Fatalf("seed %d: %v\nreplay: %s", seed, r.Err, replayCommand(seed))
			}
			ran++
			for k, v := range r.Counters {
				total[k] += v
			}
		})
	}
	t.Logf("%d seeds from %d in %s\n%s", ran, *firstFlag, time.Since(began).Round(time.Second),
		Summary(total))
	if *seedsFlag < 30 {
		return
	}
	wanted := slices.Concat(sometimes, sometimesInReads)
	if !*rewindFlag {
		wanted = slices.Concat(wanted, sometimesWithoutRollbacks)
	}
	if !*rewindFlag && !*backupFlag {
		wanted = slices.Concat(wanted, sometimesWithCorrections)
	}
	if *readsFlag {
		wanted = sometimesInReads
	}
	if *addsFlag {
		wanted = slices.Concat(sometimesInReads, sometimesInAdditions)
	}
	for _, name := range wanted {
		if total[name] == 0 {
			t.Errorf("%s never happened over %d seeds", name, ran)
		}
	}
}

// TestReplay runs one seed and prints its trace. A failing seed's message gives the command.
func TestReplay(t *testing.T) {
	if *seedFlag == 0 {
		t.Skip("runs with -sim.seed only")
	}
	o := options(*seedFlag)
	o.Trace, o.Logs = os.Stdout, *logsFlag
	r := runSeed(t, o)
	t.Logf("hash %x, %d steps\n%s", r.Hash, r.Steps, Summary(r.Counters))
	if r.Err != nil {
		t.Fatal(r.Err)
	}
}

// Failures can be replayed only if a seed always yields the same trace. One of the runs has every
// feature, including the backup agents' coroutines, and all tear writes.
func TestEqualSeedsGiveEqualTraces(t *testing.T) {
	all := withSpans(withBackups(baseOptions(7)))
	all.Expiry, all.Modes, all.Removals, all.Queues, all.Gateways = true, true, true, true, 3
	dormant := withDormancy(all)
	dormant.Seed = 6
	for _, o := range []Options{all, baseOptions(5), dormant} {
		o.Duration, o.FaultInterval, o.TornWrites = 20*time.Second, 500*time.Millisecond, 1
		run := func() (r Result) {
			t.Run(fmt.Sprint(o.Seed), func(t *testing.T) {
				if r = runSeed(t, o); r.Err != nil {
					t.Error(r.Err)
				}
			})
			return r
		}
		// Which seeds tear a write changes with the product's event order.
		first := run()
		for last := o.Seed + 20; first.Counters["writes_torn"] == 0; first = run() {
			if o.Seed++; o.Seed > last {
				t.Fatal("no seed has torn a write")
			}
		}
		if second := run(); first.Hash != second.Hash {
			t.Errorf("seed %d: traces differ: %x and %x", o.Seed, first.Hash, second.Hash)
		}
	}
}

func TestSometimesHasNoDuplicates(t *testing.T) {
	names := slices.Concat(sometimes, sometimesInReads, sometimesWithoutRollbacks, sometimesWithCorrections)
	sort.Strings(names)
	for i := 1; i < len(names); i++ {
		if names[i] == names[i-1] {
			t.Errorf("%s is listed twice", names[i])
		}
	}
}
