package splitkey

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

// A request is the keys of one atomic write, or one key to read.
type request struct {
	keys []string
	read bool
}

func write(keys ...string) request { return request{keys: keys} }

func pick(rng *rand.Rand, prefix string) string {
	return fmt.Sprintf("%s%04d", prefix, rng.IntN(10_000))
}

// choose returns the first key that four successive samples find, or the last reason.
func choose(seed uint64, byCPU bool, draw func(*rand.Rand) request) (c Choice) {
	rng := rand.New(rand.NewPCG(seed, 1))
	for window := range uint64(4) {
		k := New(seed*golden^window, 0)
		for k.requests < 5*PerSecond {
			r := draw(rng)
			if r.read {
				k.Record([]byte(r.keys[0]), nil, 1)
				continue
			}
			var keys []Write
			for _, key := range r.keys {
				keys = append(keys, Write{[]byte(key), WriteCost})
			}
			k.RecordWrite(keys)
		}
		if c = k.Choose(func([]byte) bool { return true }, byCPU); c.Key != nil {
			break
		}
	}
	return c
}

func TestKeysThatAreWrittenTogetherStayTogether(t *testing.T) {
	t.Parallel()
	for name, draw := range map[string]func(*rand.Rand) request{
		"two counters":            func(*rand.Rand) request { return write("c/b", "c/a") },
		"an object, two counters": func(r *rand.Rand) request { return write(pick(r, "o/"), "c/a", "c/b") },
		"counters amid the objects": func(r *rand.Rand) request {
			return write(pick(r, "o/"), "o/5000a", "o/5000b")
		},
		"an object, its index entry, two counters": func(r *rand.Rand) request {
			return write("c/a", "c/b", pick(r, "o/"), pick(r, "t/"))
		},
		"a row and its index entry": func(r *rand.Rand) request { return write(pick(r, "i/"), pick(r, "r/")) },
		"counters that are mostly read": func(r *rand.Rand) request {
			if r.IntN(10) == 0 {
				return write("c/a", "c/b")
			}
			return request{keys: []string{[]string{"c/a", "c/b"}[r.IntN(2)]}, read: true}
		},
	} {
		for seed := range uint64(10) {
			if c := choose(seed, seed%2 == 0, draw); c.Reason != ReasonTogether {
				t.Errorf("%s, seed %d: key %q, reason %q", name, seed, c.Key, c.Reason)
			}
		}
	}
}

func TestIndependentWritesAreSplitWhereFewAreCut(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		draw   func(*rand.Rand) request
		maxCut float64 // share of the requests
	}{
		"rows with their children": {func(r *rand.Rand) request {
			row := pick(r, "r/")
			return write(row+"/b", row+"/a", row+"/c")
		}, 0},
		"four tenants with objects and counters": {func(r *rand.Rand) request {
			tenant := fmt.Sprint("t", r.IntN(4))
			return write(pick(r, tenant+"/o/"), tenant+"/c/a", tenant+"/c/b")
		}, 0},
		"transfers": {func(r *rand.Rand) request { return write(pick(r, "a/"), pick(r, "a/")) }, 0.55},
		"reads beside a few wide writes": {func(r *rand.Rand) request {
			if r.IntN(100) == 0 {
				return write("a", "z")
			}
			return request{keys: []string{pick(r, "o/")}, read: true}
		}, 0.02},
		"puts around two counters": {func(r *rand.Rand) request {
			if r.IntN(10) == 0 {
				return write("o/5000a", "o/5000b")
			}
			return write(pick(r, "o/"))
		}, 0},
	} {
		for seed := range uint64(10) {
			choice := choose(seed, seed%2 == 0, c.draw)
			const n = 2000
			at, rng, left, cut := string(choice.Key), rand.New(rand.NewPCG(seed, 2)), 0.0, 0.0
			for range n {
				switch keys := c.draw(rng).keys; {
				case slices.Max(keys) < at:
					left += 1.0 / n
				case slices.Min(keys) < at:
					left, cut = left+0.5/n, cut+1.0/n
				}
			}
			if left < 0.3 || left > 0.7 || cut > c.maxCut {
				t.Errorf("%s, seed %d: key %q (%s) has %.2f of the requests on its left, and cuts %.2f",
					name, seed, at, choice.Reason, left, cut)
			}
		}
	}
}
