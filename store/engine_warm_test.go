package store

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

func TestWarmFillsOnlyTheFreePartOfTheCache(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewMem())
	o.CacheBytes = 2 << 20
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	value, random := make([]byte, 4<<10), rand.NewChaCha8([32]byte{})
	for i := range 1024 { // twice the cache
		_, _ = random.Read(value) // incompressible; never fails
		b := s.NewBatch()
		key := mvcc.AppendKey(nil, fmt.Appendf([]byte{kv.UserPrefix}, "%04d", i), 1)
		must(t, b.Pebble().Set(key, value, nil))
		must(t, s.CommitNoSync(b))
		b.Close()
	}
	must(t, s.Flush())
	for start := []byte{kv.UserPrefix}; start != nil; {
		var err error
		start, err = s.State().Warm(start, []byte{kv.EndPrefix})
		must(t, err)
	}
	if size := s.db.Metrics().BlockCache.Size; size < o.CacheBytes*3/4 || size > o.CacheBytes {
		t.Errorf("the cache holds %d of %d bytes", size, o.CacheBytes)
	}
}
