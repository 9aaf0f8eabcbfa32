package store

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// BenchmarkOpenTables reads at random from 1,500 tables. With 100 of them open, it is a model of a
// terabyte under Pebble's default limit.
func BenchmarkOpenTables(b *testing.B) {
	const tables = 1500
	key := func(i int) []byte { return keys.Range(ids.RangeID(i+1), keys.RangeTerms) }
	o := testOptions(vfs.Default)
	o.Dir, o.Simulated = b.TempDir(), true // no compactions
	s := mustOpen(b, o)
	for i := range tables {
		must(b, s.db.Set(key(i), bytes.Repeat([]byte{1}, 100), pebble.NoSync))
		must(b, s.db.Flush())
	}
	must(b, s.Close())
	for _, o.OpenTables = range []int{100, 2 * tables} {
		s := mustOpen(b, o)
		b.Run(fmt.Sprint(o.OpenTables), func(b *testing.B) {
			for r := rand.New(rand.NewPCG(1, 1)); b.Loop(); {
				_, err := s.get(key(r.IntN(tables)))
				must(b, err)
			}
		})
		must(b, s.Close())
	}
}
