package store

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

func TestWarmFillsOnlyTheFreePartOfTheCache(t *testing.T) {
	t.Parallel()
	for name, sizes := range map[string][]int{"live": {4 << 10}, "overwritten": {4 << 10, 1}} {
		o := testOptions(vfs.NewMem())
		o.CacheBytes = 2 << 20
		s := mustOpen(t, o)
		defer func() { must(t, s.Close()) }()
		for i, size := range sizes { // the first round is twice the cache
			flushRandomValues(t, s, hlc.Timestamp(i+1), size)
		}
		for start := []byte{kv.UserPrefix}; start != nil; {
			var err error
			start, err = s.State().Warm(start, []byte{kv.EndPrefix})
			must(t, err)
		}
		// A compaction may have moved overwritten values to value blocks, which are not loaded.
		size := s.db.Metrics().BlockCache.Size
		if size > o.CacheBytes || len(sizes) == 1 && size < o.CacheBytes*3/4 {
			t.Errorf("%s: the cache holds %d of %d bytes", name, size, o.CacheBytes)
		}
	}
}

func flushRandomValues(t *testing.T, s *Store, ts hlc.Timestamp, size int) {
	value, random := make([]byte, size), rand.NewChaCha8([32]byte{})
	for i := range 1024 {
		_, _ = random.Read(value) // incompressible; never fails
		b := s.NewBatch()
		key := mvcc.AppendKey(nil, fmt.Appendf([]byte{kv.UserPrefix}, "%04d", i), ts)
		must(t, b.Pebble().Set(key, value, nil))
		must(t, s.CommitNoSync(b))
		b.Close()
	}
	must(t, s.Flush())
}
