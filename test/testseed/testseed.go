// Package testseed provides the seeds of randomized tests. They are the same in every run, so a
// commit always passes or always fails. Set FLOTILLA_SEED to a number to try other seeds, as
// "make test-long" does.
package testseed

import (
	"math/rand/v2"
	"os"
	"testing"

	"github.com/cespare/xxhash/v2"
)

const variable = "FLOTILLA_SEED"

// Source returns a generator that depends only on the test's name and on FLOTILLA_SEED.
func Source(t testing.TB) *rand.Rand {
	value := os.Getenv(variable)
	t.Cleanup(func() {
		if t.Failed() && value != "" {
			t.Logf("to replay, set %s=%s", variable, value)
		}
	})
	return rand.New(rand.NewPCG(xxhash.Sum64String(value), xxhash.Sum64String(t.Name())))
}

// One returns the seed of a test that needs only one.
func One(t testing.TB) uint64 { return Source(t).Uint64() }
