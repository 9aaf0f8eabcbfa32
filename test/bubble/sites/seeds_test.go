package sites

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
)

var (
	firstSeed = flag.Uint64("sites.first", 1, "the first seed")
	seedCount = flag.Uint64("sites.seeds", 3, "the number of seeds")
)

// procedures are what a seed chooses from.
var procedures = []func(*run){
	(*run).drill, (*run).plannedSwitch, (*run).partition, (*run).crash, (*run).destroy, (*run).rebuildStandby,
}

// draw returns a seed's procedures. Any three consecutive seeds include them all.
func draw(seed uint64) []func(*run) {
	rng := rand.New(rand.NewPCG(seed, 1))
	list := []func(*run){procedures[seed%3], procedures[3+seed%3], procedures[rng.IntN(3)]}
	for len(list) < 6 && rng.IntN(4) == 0 {
		list = append(list, procedures[rng.IntN(len(procedures))])
	}
	rng.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
	return list
}

// expected lists the situations that must occur, by the number of seeds that makes them certain
// enough.
var expected = map[uint64][]string{
	3: {
		"a drill", "a planned switch", "the primary is cut off", "the primary crashes",
		"the primary is destroyed", "the standby's site is rebuilt", "a failback",
		"the primary is told to follow the other site", "an old primary or a drill is promoted",
		"an acknowledged write is listed as lost",
		"a watch starts over: go", "a watch starts over: api", "a watch starts over: etcd",
		"a session ends: go", "a session ends: api", "a session ends: etcd",
		"a lock is contended: go", "a lock is contended: api", "a lock is contended: etcd",
	},
	50: {
		"the primary has dormant ranges",
		"a site has three nodes", "an agent runs during a drill", "a planned switch is under way",
		"the backup is unreachable too", "the clients lose the old primary",
		"a finished promotion is repeated", "a site is told to follow itself", "the primary is promoted",
		"a site is promoted with its own backup", "a failback begins before the new primary has a backup",
		"a standby is killed before its copy", "a standby is killed during its copy",
		"a standby is killed after its copy", "an agent is killed while starting",
		"a promotion is killed while starting",
		"a promotion is killed while checking the rest of the log",
		"a promotion is killed while applying the rest of the log",
		"a promotion is killed while taking the primary offline",
		"a promotion is killed while waiting for the primary's last writes",
		"a promotion is killed while waiting until the cluster's clock is past the primary's",
		"a promotion is killed while opening the cluster",
	},
}

func TestSeeds(t *testing.T) {
	seen, ran := map[string]int{}, uint64(0)
	for seed := *firstSeed; seed < *firstSeed+*seedCount; seed++ {
		passed := t.Run(fmt.Sprint(seed), func(t *testing.T) {
			l := play(t, seed, draw(seed)...)
			for c, text := range l.violations {
				t.Errorf("%s: %s", c, text)
			}
			for situation, n := range l.seen {
				seen[situation] += n
			}
			ran++
		})
		if !passed {
			t.Logf("to repeat it: go test ./test/bubble/sites -sites.first=%d -sites.seeds=1 -bubble.log", seed)
		}
	}
	for _, situation := range slices.Sorted(maps.Keys(seen)) {
		t.Logf("%6d  %s", seen[situation], situation)
	}
	for seeds, situations := range expected {
		for _, situation := range situations {
			if ran >= seeds && seen[situation] == 0 {
				t.Errorf("this never occurred in %d seeds: %s", ran, situation)
			}
		}
	}
}
