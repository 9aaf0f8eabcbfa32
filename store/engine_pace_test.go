package store

import (
	"errors"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/store/keys"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestThePaceRisesWithTheDebt(t *testing.T) {
	t.Parallel()
	pace := func(sublevels int32, debt uint64) float64 {
		var m pebble.Metrics
		m.Levels[0].Sublevels, m.Compact.EstimatedDebt = sublevels, debt
		return paceFor(&m)
	}
	if idle, due := pace(0, 0), pace(l0Compaction/2, 1<<30); idle != minPace || due != minPace {
		t.Errorf("the pace is %v without debt and %v when a compaction starts", idle, due)
	}
	if got := pace(0, 1<<40); got < 8<<30 {
		t.Errorf("a debt of 1 TiB in the lower levels is paid at %v bytes per second", got)
	}
	if got := pace(l0Refuse/2, 0); got < 10<<30 {
		t.Errorf("halfway to backpressure, the pace of %v bytes per second limits a fast disk", got)
	}
}

func TestThePacerSpreadsWritesAndSavesNoIdleTime(t *testing.T) {
	t.Parallel()
	const mib, now = 1 << 20, time.Hour
	var p pacer
	if d := p.delay(mib, now); d != 0 {
		t.Errorf("a write waits %v without a limit", d)
	}
	p.setRate(mib)
	for i := range time.Duration(3) {
		if d := p.delay(mib, now); d != (i+1)*time.Second-maxPaceCredit {
			t.Errorf("write %d waits %v", i, d)
		}
	}
	first, second := p.suspend(), p.suspend()
	first()
	if d := p.delay(mib, now); d != 0 {
		t.Errorf("a write waits %v while a caller waits for it", d)
	}
	second()
	if d := p.delay(mib, now); d != 4*time.Second-maxPaceCredit {
		t.Errorf("after a suspension, a write waits %v", d)
	}
}

func (p *pacer) reading() (rate float64, next time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.rate, p.next
}

func openPaced(t *testing.T, fs vfs.FS) *Store {
	o := testOptions(fs)
	o.MemTableBytes, o.Monotonic = 8<<20, func() time.Duration { return 0 }
	return mustOpen(t, o)
}

// At one byte per second, whatever waits for the pacer hangs the test.
func TestOnlyBackgroundWorkWaitsForThePacer(t *testing.T) {
	t.Parallel()
	s := openPaced(t, vfs.NewMem())
	s.pacer.setRate(1)
	flushRandomValues(t, s, 1, 100)
	flushRandomValues(t, s, 2, 100)
	must(t, s.compact(t.Context(), keys.SpanIn(keys.PrefixData, []byte{0}, []byte{0xff})))
	if _, next := s.pacer.reading(); next != 0 {
		t.Errorf("a flush or the reclaiming of space was paced")
	}
	// Store.Flush also lifts the limit for compactions, which could all finish during such calls.
	// These flushes leave it in place, and avoid it by appearing larger than a memtable.
	s.o.MemTableBytes = 0
	for i := range hlc.Timestamp(l0Compaction) {
		commitRandomValues(t, s, 3+i, 100)
		must(t, s.db.Flush())
	}
	wait.For(t, "a compaction to be paced", func() bool { _, next := s.pacer.reading(); return next > 0 })
	must(t, s.Close())
}

// A flush that nobody waits for is paced, unless writes are catching up with it.
func TestAFlushIsPacedOnlyWhileWritesAreSlow(t *testing.T) {
	t.Parallel()
	s := openPaced(t, vfs.NewMem())
	defer func() { must(t, s.Close()) }()
	s.pacer.setRate(1 << 40)
	paced := func() bool {
		_, before := s.pacer.reading()
		f, err := engineFS{s.fs, s}.Create(s.fs.PathJoin(s.o.Dir, "test"+tableSuffix), flushWrites)
		must(t, err)
		_, err = f.Write(make([]byte, tableWriteBytes))
		must(t, errors.Join(err, f.Close()))
		_, after := s.pacer.reading()
		return after > before
	}
	s.pacer.next = time.Nanosecond
	s.paceFlush(pebble.FlushInfo{InputBytes: s.o.MemTableBytes})
	if !paced() {
		t.Error("the flush of an idle store is not paced")
	}
	s.metrics.commitBytes.Add(s.o.MemTableBytes / 2)
	if paced() {
		t.Error("a flush is paced although the next memtable is half full")
	}
	s.paceFlush(pebble.FlushInfo{InputBytes: 2 * s.o.MemTableBytes})
	if paced() {
		t.Error("the flush of two memtables is paced")
	}
	s.paceFlush(pebble.FlushInfo{InputBytes: s.o.MemTableBytes})
	var m pebble.Metrics
	m.MemTable.Size = 3 * s.o.MemTableBytes
	if s.checkMemTables(&m); paced() {
		t.Error("a flush is paced although an empty memtable is waiting behind it")
	}
}

func TestANearlyFullDiskIsNotPaced(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	s := openPaced(t, mem)
	defer func() { must(t, s.Close()) }()
	for free, want := range map[uint64]float64{100 << 30: minPace, s.reserve(): 0} {
		mem.TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: free, TotalBytes: 200 << 30})
		_, _, err := s.CheckDisk()
		if rate, _ := s.pacer.reading(); err != nil || rate != want {
			t.Errorf("with %d bytes free, the pace is %v (%v), want %v", free, rate, err, want)
		}
	}
}

// Memtables count as used space, so large ones can make a disk full that has much space left.
func TestADiskThatIsFullOfMemTablesIsNotPaced(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	o := testOptions(mem)
	o.ReserveBytes = 64 << 10
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	free := s.db.Metrics().MemTable.Size + s.reserve()
	if free < reserveNear*s.reserve() {
		t.Fatalf("%d free bytes are too few even without the memtable", free)
	}
	mem.TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: free, TotalBytes: 200 << 30})
	_, _, err := s.CheckDisk()
	if rate, _ := s.pacer.reading(); err != nil || rate != 0 {
		t.Errorf("the pace is %v (%v)", rate, err)
	}
}
