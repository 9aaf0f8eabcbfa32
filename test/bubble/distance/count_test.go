package distance

import (
	"flag"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/bubble"
)

var only = flag.String("distance.only", "", "run only the operations whose names match this")

// operation is a call whose round trips are limited.
type operation struct {
	name string
	// n is the smaller of the two sizes, or 0 if the operation has no size.
	n int
	// prepare creates what the call needs at size n, and returns the call, which must check its
	// result. Operations of one group share a cluster, so it should use cluster.prefix.
	prepare func(c *cluster, n int) (call func())
	// regions and client are the most round trips that the call may take, at either size.
	regions, client int
	// growth is how many more round trips it may take at 10 n than at n. It is at least 1, because
	// counts are rounded. A comment must name the window that explains more.
	growth int
	// aftermath is how long the background work that the call starts may go on. That work takes
	// latches, and would delay the next operation at some phases of its timers.
	aftermath time.Duration
	// manual is the operation's row in the manual, if it has one. It describes the larger size.
	manual string
}

func (o operation) sizes() []int {
	if o.n == 0 {
		return []int{0}
	}
	return []int{o.n, 10 * o.n}
}

var groups = map[string][]operation{}

// register adds a group of operations: var _ = register("name", ...).
func register(group string, operations ...operation) bool {
	groups[group] = append(groups[group], operations...)
	return true
}

func TestRoundTrips(t *testing.T) {
	selected := regexp.MustCompile(*only)
	for _, group := range slices.Sorted(maps.Keys(groups)) {
		t.Run(group, func(t *testing.T) {
			operations := slices.DeleteFunc(slices.Clone(groups[group]), func(o operation) bool {
				return !selected.MatchString(o.name)
			})
			if len(operations) == 0 {
				return
			}
			if testing.Short() {
				// The race detector needs each call only once, and makes it about ten times slower.
				// The calls still check their results, and "make test-distance" checks the counts.
				measure(t, regions, operations)
				return
			}
			baseline := measure(t, near, operations)
			regionTimes, clientTimes := measure(t, regions, operations), measure(t, farClient, operations)
			for i, o := range operations {
				inRegions := counts(regionTimes[i], baseline[i])
				atClient := counts(clientTimes[i], baseline[i])
				t.Logf("%-50s regions %-10s client %-10s limits %d, %d  baseline %v",
					o.name, fmt.Sprint(inRegions), fmt.Sprint(atClient), o.regions, o.client, baseline[i])
				o.check(t, regions, inRegions, o.regions)
				o.check(t, farClient, atClient, o.client)
			}
		})
	}
}

// measure returns the time of each operation at each of its sizes.
func measure(t *testing.T, l layout, operations []operation) [][]time.Duration {
	times := make([][]time.Duration, len(operations))
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, l)
		for i, o := range operations {
			for _, n := range o.sizes() {
				c.doing = fmt.Sprintf("%s (size %d, layout %s)", o.name, n, l)
				call := o.prepare(c, n)
				time.Sleep(3 * roundTrip) // for what the preparation has left running
				began := time.Now()
				call()
				times[i] = append(times[i], time.Since(began).Round(time.Millisecond))
				time.Sleep(o.aftermath)
			}
		}
	})
	return times
}

func counts(times, baseline []time.Duration) (roundTrips []int) {
	for i := range times {
		added := max(0, times[i]-baseline[i]).Round(roundTrip)
		roundTrips = append(roundTrips, int(added/roundTrip))
	}
	return roundTrips
}

func (o operation) check(t *testing.T, l layout, counts []int, limit int) {
	t.Helper()
	if slices.Max(counts) > limit {
		t.Errorf("%s, layout %s: %v round trips at sizes %v, want at most %d", o.name, l, counts, o.sizes(), limit)
	}
	if growth := max(o.growth, 1); counts[len(counts)-1]-counts[0] > growth {
		t.Errorf("%s, layout %s: %v round trips at sizes %v, want them to grow by at most %d",
			o.name, l, counts, o.sizes(), growth)
	}
}
