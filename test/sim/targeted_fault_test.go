package sim

import (
	"fmt"
	"testing"
	"time"
)

// unlucky returns the options for a short run with many transactions, frequent targeted faults and
// little other activity.
func unlucky(seed uint64, kinds TargetedFaults) Options {
	o := baseOptions(seed)
	o.Duration, o.Nodes, o.Clients, o.Think = 30*time.Second, maxMachines, 1, time.Second
	o.Promise, o.SupportInterval, o.MaxSplits = 250*time.Millisecond, 80*time.Millisecond, 16
	o.FaultInterval, o.Sessions = 5*time.Second, 0
	// Spread the ranges over different machines and keep them there.
	o.Placement = PlacementOptions{
		Replicas: 3, DeadAfter: time.Minute, LoadSplitOps: -1, RequestInterval: 500 * time.Millisecond,
	}
	o.Txns = Transacting{
		Clients: 5, Think: 10 * time.Millisecond, Deaths: 0.03, Reservations: seed%4 == 0, ReadsBack: 0.5,
		Mishaps: kinds | LossesWithSplits, TargetedFaultEvery: 700 * time.Millisecond,
	}
	return o
}

// These runs must pass when no bug is planted; otherwise their failure with a planted bug would
// prove nothing.
func TestTransactionsSurviveTargetedFaults(t *testing.T) {
	for i, c := range []struct {
		kinds TargetedFaults
		count string
	}{
		{Stalls, "coordinators_stalled"},
		{Losses, "splits_of_lost_batches"},
		{HandOvers, "locks_handed_over"},
		{StaleLeaders, "steps_sent_to_old_leaders"},
		{Partitions, "commit_partitions"},
	} {
		happened := false
		for seed := uint64(i + 1); !happened && seed < 50; seed += 5 {
			t.Run(fmt.Sprint(c.count, "/", seed), func(t *testing.T) {
				r := runSeed(t, unlucky(seed, c.kinds))
				if r.Err != nil {
					t.Error(r.Err)
				}
				happened = r.Err != nil || r.Counters[c.count] > 0
			})
		}
		if !happened {
			t.Errorf("%s never happened", c.count)
		}
	}
}
