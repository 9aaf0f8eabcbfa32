package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/defaults"
)

// This counts the seconds that a node needs to get through 100 full ranges. They are charged to the
// budgets without holding any data. The sizing page quotes the results.
func TestBackgroundScansScaleWithCores(t *testing.T) {
	t.Parallel()
	type seconds struct{ splits, recounts, sparseGarbage int }
	for cores, want := range map[int]seconds{2: {400, 800, 100}, 32: {25, 50, 13}} {
		table := oneNode(t, func(c *Config) { c.Cores = cores }).nodes[1].table
		table.Maintain()
		for range 100 {
			table.splitBudget.spend(defaults.RangeSize)
			table.recounts.budget.spend(defaults.RangeSize)
			table.gcQueue.add(gcQueueEntry{size: defaults.RangeSize, kind: sparseGarbage})
		}
		var got seconds
		for step := 1; step < 1000; step++ {
			if !table.splitBudget.available() {
				got.splits = step
			}
			if !table.recounts.budget.available() {
				got.recounts = step
			}
			if len(table.gcQueue.lists[sparseGarbage]) > 0 {
				got.sparseGarbage = step
			}
			table.Maintain()
		}
		if got != want {
			t.Errorf("%d cores need %+v, want %+v", cores, got, want)
		}
	}
}

func TestABusyNodeRecountsInProportionToItsWrites(t *testing.T) {
	t.Parallel()
	table := oneNode(t, nil).nodes[1].table
	for writes, want := range map[int64]int64{
		10: recountBytes, 300: 300 * recountBytesPerWrite, 50_000: recountBytes,
	} {
		table.activity.writes.Store(writes)
		table.Maintain()
		if got := table.recounts.budget.left.Load(); got != want {
			t.Errorf("%d writes allow %d bytes of recounts, want %d", writes, got, want)
		}
	}
}
