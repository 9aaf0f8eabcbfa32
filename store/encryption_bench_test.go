package store

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/store/keys"
	"github.com/flotilla-kv/flotilla/store/wal"
)

// BenchmarkEncryption compares a plain store with an encrypted one, on a real disk.
func BenchmarkEncryption(b *testing.B) {
	for _, c := range []struct {
		name string
		run  func(*testing.B, Options)
	}{{"uncached-get", benchUncachedGet}, {"compaction", benchCompaction}, {"cold-start", benchColdStart}} {
		for _, storeKeys := range []encfs.Keys{nil, keysOf(1)} {
			b.Run(fmt.Sprintf("%s/encrypted=%v", c.name, storeKeys != nil), func(b *testing.B) {
				o := testOptions(vfs.Default)
				// A simulated store compacts only on request.
				o.Dir, o.Keys, o.Simulated, o.MemTableBytes = b.TempDir(), storeKeys, true, 16<<20
				c.run(b, o)
			})
		}
	}
}

const benchRows, benchValueBytes = 400_000, 256

func benchKey(i int) []byte { return keys.Range(ids.RangeID(i+1), keys.RangeTerms) }

func writeRandomRows(b *testing.B, s *Store) {
	random, value := rand.NewChaCha8([32]byte{}), make([]byte, benchValueBytes)
	for i := range benchRows {
		_, _ = random.Read(value)
		must(b, s.db.Set(benchKey(i), value, pebble.NoSync))
	}
	must(b, s.Flush())
}

// benchUncachedGet misses the block cache but hits the page cache, which is the worst case.
func benchUncachedGet(b *testing.B, o Options) {
	s := mustOpen(b, o)
	defer s.Close()
	writeRandomRows(b, s)
	must(b, s.Compact())
	defer s.ShrinkBlockCache(int64(o.MemTableBytes))()
	for r := rand.New(rand.NewPCG(1, 1)); b.Loop(); {
		_, err := s.get(benchKey(r.IntN(benchRows)))
		must(b, err)
	}
}

// benchCompaction overwrites all rows, and compacts them into the old ones.
func benchCompaction(b *testing.B, o Options) {
	s := mustOpen(b, o)
	defer s.Close()
	writeRandomRows(b, s)
	b.SetBytes(2 * benchRows * benchValueBytes)
	for b.Loop() {
		b.StopTimer()
		writeRandomRows(b, s)
		b.StartTimer()
		must(b, s.Compact())
	}
}

// benchColdStart opens a store of 10,000 tables, none of which is in the page cache.
func benchColdStart(b *testing.B, o Options) {
	const tables = 10_000
	s := mustOpen(b, o)
	for i := range s.options.TargetFileSizes {
		s.options.TargetFileSizes[i] = 1
	}
	must(b, s.db.Close())
	must(b, s.openEngineWith(s.options))
	for i := range tables {
		must(b, s.db.Set(benchKey(i), make([]byte, benchValueBytes), pebble.NoSync))
	}
	must(b, s.Flush())
	must(b, s.Close())
	paths := Directory{vfs.Default, o.Dir}.sealedFiles()
	for b.Loop() {
		b.StopTimer()
		for _, path := range paths {
			if f, err := vfs.Default.Open(path); err == nil {
				must(b, wal.Evict(f))
				must(b, f.Close())
			}
		}
		b.StartTimer()
		must(b, mustOpen(b, o).Close())
	}
	b.ReportMetric(float64(len(paths)), "files")
}
