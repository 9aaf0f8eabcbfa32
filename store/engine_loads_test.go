package store

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// gatedDisk holds up the reads of at least minBytes while its gate is locked.
type gatedDisk struct {
	vfs.FS
	minBytes int
	gate     sync.RWMutex
	waiting  atomic.Int64
}

func (d *gatedDisk) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := d.FS.Open(name, opts...)
	if err != nil {
		return nil, err
	}
	return gatedFile{f, d}, nil
}

type gatedFile struct {
	vfs.File
	d *gatedDisk
}

func (f gatedFile) ReadAt(p []byte, offset int64) (int, error) {
	if len(p) >= f.d.minBytes {
		f.d.waiting.Add(1)
		defer f.d.waiting.Add(-1)
		f.d.gate.RLock()
		defer f.d.gate.RUnlock()
	}
	return f.File.ReadAt(p, offset)
}

// coldReads starts a read of each of several uncached values, which wait until the test unlocks the
// gate. The store has one slot.
func coldReads(t *testing.T, readers, size int) (*Store, *gatedDisk) {
	disk := &gatedDisk{FS: vfs.NewMem(), minBytes: size}
	o := testOptions(disk)
	o.Simulated, o.MemTableBytes, o.BlockLoads = true, 16<<20, 1
	s, value := mustOpen(t, o), make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value)
	for i := range readers {
		s.put(t, false, fmt.Sprint(i), string(value))
	}
	must(t, s.Flush())
	disk.gate.Lock()
	var reads sync.WaitGroup
	for i := range readers {
		reads.Go(func() {
			if got, err := s.State().GetLocal(fmt.Sprint(i)); !bytes.Equal(got, value) {
				t.Errorf("read %d returned %d bytes: %v", i, len(got), err)
			}
		})
	}
	t.Cleanup(func() {
		reads.Wait()
		must(t, s.Close())
	})
	return s, disk
}

func TestColdReadsAreLimitedByTheirSize(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ size, readers, inFlight, freeSlots int }{
		{2 * blockBytes, 32, 32, 1},
		{smallBlockBytes * 2 / 7, 6, 4, 0}, // three by their size, and one in the slot
		{smallBlockBytes + 1, 2, 1, 0},
	} {
		t.Run(fmt.Sprint(c.size), func(t *testing.T) {
			s, disk := coldReads(t, c.readers, c.size)
			defer disk.gate.Unlock()
			wait.NoError(t, "the reads to reach the disk", func() error {
				n, slots := disk.waiting.Load(), s.options.LoadBlockSema.Stats()
				free := slots.Capacity - slots.Outstanding
				if int(n) != c.inFlight || int(free) != c.freeSlots {
					return fmt.Errorf("%d reads are in flight, and %d slots are free", n, free)
				}
				return nil
			})
		})
	}
}

func TestASmallBlockNeedsASlotToBeDecompressed(t *testing.T) {
	t.Parallel()
	s, disk := coldReads(t, 1, blockBytes)
	open, slots := sync.OnceFunc(disk.gate.Unlock), s.options.LoadBlockSema
	defer open()
	wait.For(t, "the read to give up its slot", func() bool {
		return disk.waiting.Load() == 1 && slots.TryAcquire(1)
	})
	defer slots.Release(1)
	before := slots.Stats().NumHadToWait
	open()
	wait.For(t, "the read to queue", func() bool { return slots.Stats().NumHadToWait > before })
}

func TestAGetDoesNotLoadTheHugeValueOfTheNextKey(t *testing.T) {
	t.Parallel()
	huge := make([]byte, 256<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(huge)
	for _, size := range []int{100, 4 << 10} { // smaller rows stay below minBlockPercent
		o := testOptions(vfs.NewMem())
		o.Simulated, o.MemTableBytes, o.CacheBytes = true, 16<<20, 64<<20
		s := mustOpen(t, o)
		s.with(t, false, func(b *Batch) { // one batch, so that they share a table
			for name, value := range map[string][]byte{"a": huge, "b": huge[:size], "c": huge} {
				must(t, s.State().PutLocal(b, name, value))
			}
		})
		must(t, s.Flush())
		got, err := s.State().GetLocal("b")
		if loaded := s.db.Metrics().BlockCache.Size; len(got) != size || loaded >= int64(len(huge)) {
			t.Errorf("a get of %d bytes returned %d, and loaded %d: %v", size, len(got), loaded, err)
		}
		must(t, s.Close())
	}
}
