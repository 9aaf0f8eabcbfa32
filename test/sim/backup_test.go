package sim

import (
	"fmt"
	"testing"
	"time"
)

// withBackups adds a backup and a keyspace to a run. It has fewer clients and is shorter, because
// reading all stores for the comparison takes time.
func withBackups(o Options) Options {
	o.Backups, o.Creators, o.Txns.Late = true, 1, false
	o.Duration, o.Clients, o.Txns.Clients = 30*time.Second, 2, 2
	return o
}

func backupRun(seed uint64) Options { return withBackups(Derive(seed)) }

// Agents die and overlap, and the target fails, on top of the usual faults. The backup still holds
// exactly the committed versions.
func TestBackupsThroughFaults(t *testing.T) {
	total := map[string]int{}
	for seed := uint64(1); seed <= 12; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := runSeed(t, backupRun(seed))
			if r.Err != nil {
				t.Fatalf("%v\nreplay: go test ./test/sim -run TestReplay -sim.seed=%d -sim.backups -v", r.Err, seed)
			}
			for k, v := range r.Counters {
				total[k] += v
			}
		})
	}
	t.Log(Summary(total))
	for _, name := range []string{
		"splits", "merges", "crashes", "partitions", "keyspaces_compacted",
		"backup_agents_killed", "backup_records_lost", "backup_logs_overlapped", "backup_catch_ups",
		"backup_outages", "backup_requests_lost", "backup_responses_lost",
		"backup_bases", "backup_parts_reused", "backup_moments_restored", "backup_holes_refused",
	} {
		if total[name] == 0 {
			t.Errorf("%s never happened", name)
		}
	}
}

// The agents' coroutines and the backup's format must not make a run depend on goroutine scheduling.
func TestEqualSeedsGiveEqualBackups(t *testing.T) {
	o := backupRun(3)
	o.Duration = 10 * time.Second
	var hashes []uint64
	for range 2 {
		t.Run(fmt.Sprint(o.Seed), func(t *testing.T) {
			r := runSeed(t, o)
			if r.Err != nil {
				t.Fatal(r.Err)
			}
			hashes = append(hashes, r.Hash)
		})
	}
	if len(hashes) == 2 && hashes[0] != hashes[1] {
		t.Errorf("traces differ: %x and %x", hashes[0], hashes[1])
	}
}
