package loadtest

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

func did(from, to int64, reads, writes []cell) porcupine.Operation {
	return porcupine.Operation{Call: from, Return: to, Input: operation{name: "txn", reads: reads, writes: writes}}
}

func lost(from int64, reads, writes []cell) porcupine.Operation {
	return porcupine.Operation{Call: from, Return: math.MaxInt64,
		Input: operation{name: "txn", reads: reads, writes: writes, unknown: true}}
}

// withTTL is a write of key 0.
func withTTL(from, to, value int64, ttl ttlChange) porcupine.Operation {
	return porcupine.Operation{Call: from, Return: to,
		Input: operation{writes: []cell{{0, value}}, ttls: [historyKeys]ttlChange{ttl}}}
}

func TestCheckerDetectsAnomalies(t *testing.T) {
	t.Parallel()
	type cells = []cell
	for name, x := range map[string]struct {
		ops  []porcupine.Operation
		want porcupine.CheckResult
	}{
		"sequential": {[]porcupine.Operation{did(0, 1, nil, cells{{0, 1}, {1, 2}}),
			did(2, 3, cells{{0, 1}, {1, 2}}, cells{{0, 3}}), did(4, 5, cells{{0, 3}}, nil)}, porcupine.Ok},
		"half a transaction": {[]porcupine.Operation{did(0, 9, nil, cells{{0, 1}, {1, 2}}),
			did(2, 3, cells{{0, 1}, {1, 0}}, nil)}, porcupine.Illegal},
		"a stale read": {[]porcupine.Operation{did(0, 1, nil, cells{{0, 1}}), did(2, 3, cells{{0, 0}}, nil)},
			porcupine.Illegal},
		"write skew": {[]porcupine.Operation{did(0, 9, cells{{0, 0}, {1, 0}}, cells{{0, 1}}),
			did(0, 9, cells{{0, 0}, {1, 0}}, cells{{1, 2}}), did(10, 11, cells{{0, 1}, {1, 2}}, nil)},
			porcupine.Illegal},
		"a lost update": {[]porcupine.Operation{did(0, 9, cells{{0, 0}}, cells{{0, 1}}),
			did(0, 9, cells{{0, 0}}, cells{{0, 2}})}, porcupine.Illegal},
		"two readers see two orders": {[]porcupine.Operation{did(0, 9, nil, cells{{0, 1}}),
			did(0, 9, nil, cells{{1, 2}}), did(0, 9, cells{{0, 1}, {1, 0}}, nil),
			did(0, 9, cells{{0, 0}, {1, 2}}, nil)}, porcupine.Illegal},
		"an expiry": {[]porcupine.Operation{withTTL(0, 1, 1, setsTTL), withTTL(2, 3, 2, keepsTTL),
			did(4, 5, cells{{0, 2}}, nil), did(6, 7, cells{{0, 0}}, nil)}, porcupine.Ok},
		"an expiry without a TTL": {[]porcupine.Operation{withTTL(0, 1, 1, setsTTL),
			withTTL(2, 3, 2, clearsTTL), did(6, 7, cells{{0, 0}}, nil)}, porcupine.Illegal},
		"a value after its expiry": {[]porcupine.Operation{withTTL(0, 1, 1, setsTTL),
			did(2, 3, cells{{0, 0}}, nil), did(4, 5, cells{{0, 1}}, nil)}, porcupine.Illegal},
		"a get passes a write that precedes an expiry": {[]porcupine.Operation{withTTL(0, 1, 1, setsTTL),
			did(2, 9, cells{{0, 1}}, cells{{1, 2}}), did(3, 4, cells{{0, 0}}, nil),
			did(5, 6, cells{{1, 0}}, nil),
			did(10, 11, cells{{1, 2}}, nil)}, porcupine.Illegal},
		"unknown outcome, never observed": {[]porcupine.Operation{lost(0, cells{{0, 0}}, cells{{0, 1}}),
			did(2, 3, nil, cells{{0, 5}}), did(4, 5, cells{{0, 5}}, nil)}, porcupine.Ok},
		"unknown outcome, observed late": {[]porcupine.Operation{lost(0, cells{{0, 0}}, cells{{0, 1}}),
			did(2, 3, cells{{0, 0}}, nil), did(4, 5, cells{{0, 1}}, nil)}, porcupine.Ok},
		"unknown outcome, observed, then lost": {[]porcupine.Operation{lost(0, nil, cells{{0, 1}}),
			did(2, 3, cells{{0, 1}}, nil), did(4, 5, cells{{0, 0}}, nil)}, porcupine.Illegal},
	} {
		if got := checkHistory(x.ops, time.Minute); got != x.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}

// The test hides one stale read among hundreds of valid operations.
func TestShrinkFindsAMinimalCounterexample(t *testing.T) {
	t.Parallel()
	for seed := range uint64(20) {
		random := rand.New(rand.NewPCG(seed, 1))
		var state [historyKeys]int64
		var ops []porcupine.Operation
		wrong := 50 + random.IntN(100)
		for i := range 200 {
			var d operation
			for _, k := range random.Perm(historyKeys)[:1+random.IntN(3)] {
				if random.IntN(3) > 0 {
					d.reads = append(d.reads, cell{k, state[k]})
				}
				if random.IntN(2) == 0 || i == wrong {
					state[k] = int64(1000 + 10*i + k)
					d.writes = append(d.writes, cell{k, state[k]})
				}
			}
			at := int64(10*i + random.IntN(5))
			ops = append(ops, porcupine.Operation{Call: at, Return: at + 12, Input: d})
			if i == wrong+3 { // reads a stale or future value
				ops = append(ops, porcupine.Operation{Call: at, Return: at + 12,
					Input: operation{reads: []cell{{ops[wrong].Input.(operation).writes[0].key, 0}}}})
			}
		}
		if checkHistory(ops, time.Minute) != porcupine.Illegal {
			t.Fatalf("seed %d: no violation was detected", seed)
		}
		part := shrink(ops)
		lines := describe(part, func(k int) string { return fmt.Sprintf("key %d", k) })
		if len(part) > 3 || checkHistory(part, time.Minute) != porcupine.Illegal ||
			!strings.Contains(strings.Join(lines, "\n"), "read nothing in key") {
			t.Errorf("seed %d: %d operations left:\n%s", seed, len(part), strings.Join(lines, "\n"))
		}
	}
}

func TestShrinkKeepsTheUnreadWriteThatMakesAReadStale(t *testing.T) {
	t.Parallel()
	var ops []porcupine.Operation
	add := func(d operation) {
		at := int64(2 * len(ops))
		ops = append(ops, porcupine.Operation{Call: at, Return: at + 1, Input: d})
	}
	for value := range int64(50) {
		add(operation{writes: []cell{{0, value + 1}}})
		add(operation{reads: []cell{{0, value + 1}}})
	}
	add(operation{writes: []cell{{0, 51}}})
	add(operation{reads: []cell{{0, 50}}})
	if part := shrink(ops); len(part) != 3 || checkHistory(part, time.Minute) != porcupine.Illegal {
		t.Errorf("%d operations are left, want two writes and the stale read", len(part))
	}
}
