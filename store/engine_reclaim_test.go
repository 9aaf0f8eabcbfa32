package store

import (
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// userKey is the engine key of a user's key, without a version.
func userKey(format string, args ...any) []byte {
	return append(fmt.Appendf([]byte{kv.UserPrefix}, format, args...), 0)
}

// fillAndDelete writes n keys with incompressible values, and deletes them again.
func fillAndDelete(t *testing.T, s *Store, prefix string, n int) {
	t.Helper()
	value := make([]byte, 1000)
	r := rand.NewChaCha8([32]byte{})
	for _, there := range []bool{true, false} {
		for at := 0; at < n; at += 50 {
			s.with(t, false, func(b *Batch) {
				for i := at; i < min(at+50, n); i++ {
					_, _ = r.Read(value)
					if there {
						must(t, b.Pebble().Set(userKey("%s%06d", prefix, i), value, nil))
					} else {
						must(t, b.Pebble().Delete(userKey("%s%06d", prefix, i), nil))
					}
				}
			})
		}
		must(t, s.Flush())
	}
}

// reclaimAll runs Reclaim until it has nothing more to do.
func reclaimAll(t *testing.T, s *Store) {
	t.Helper()
	for range 2 * (idleSteps + quietSteps) {
		must(t, s.Reclaim(t.Context()))
	}
	must(t, s.Flush()) // waits for running flushes
	must(t, s.Reclaim(t.Context()))
}

// onDisk returns the size of the store's directory, including preallocated blocks.
func onDisk(t *testing.T, dir string) (bytes int64) {
	t.Helper()
	must(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := os.Lstat(path)
		if err == nil {
			bytes += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return err
	}))
	return bytes
}

// Normal compaction handles a span with few deletions. An emptied span is compacted explicitly,
// even though it receives no further writes.
func TestEmptiedSpanIsReclaimed(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewMem())
	o.Simulated = true // no automatic compactions
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	fillAndDelete(t, s, "a", 3000)
	fillAndDelete(t, s, "b", 3000)
	must(t, s.Reclaim(t.Context())) // the first call records the earlier writes
	before := s.Metrics().TableBytes
	if before < 4<<20 {
		t.Fatalf("the engine holds only %d bytes after 6,000 deletions: the setup failed", before)
	}
	// Disable the idle-time work, to test only the compaction of the span.
	s.reclaim.cleaned, s.reclaim.shrunk = s.reclaim.written, s.reclaim.written
	s.State().MarkEmptied([]byte{kv.UserPrefix, 'a'}, []byte{kv.UserPrefix, 'b'})
	reclaimAll(t, s)
	if after := s.Metrics().TableBytes; after > before*2/3 {
		t.Errorf("tables take %d bytes, and took %d before half of the deleted data was reclaimed",
			after, before)
	}
	s.State().MarkEmptied([]byte{kv.UserPrefix, 'b'}, []byte{kv.UserPrefix, 'c'})
	reclaimAll(t, s)
	if after := s.Metrics().TableBytes; after > 64<<10 {
		t.Errorf("%d bytes of tables remain after all data was deleted", after)
	}
}

func TestOverlappingEmptiedSpansAreMerged(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	note := func(start, end int) {
		s.State().MarkEmptied(fmt.Appendf(nil, " %04d", start), fmt.Appendf(nil, " %04d", end))
	}
	for _, i := range rand.Perm(200) {
		note(2*i, 2*i+1)
	}
	note(10, 21) // merges the spans between 10 and 21
	note(0, 1)
	note(21, 22) // adjacent, so not merged
	if n := len(s.reclaim.spans); n != 196 {
		t.Errorf("%d spans", n)
	}
	for i := range 3 * maxEmptied {
		note(2*i, 2*i+1)
	}
	spans := s.reclaim.spans
	if len(spans) > maxEmptied {
		t.Errorf("%d spans are tracked", len(spans))
	}
	if last := string(spans[len(spans)-1].end); last != fmt.Sprintf(" %04d", 6*maxEmptied-1) {
		t.Errorf("the last span ends at %s", last)
	}
	if !slices.IsSortedFunc(spans, func(a, b emptied) int {
		return slices.Compare(a.end, b.start)
	}) {
		t.Error("spans overlap or are out of order")
	}
}

// Preallocated and retained journal segments can take hundreds of megabytes.
func TestIdleStoreUsesLittleDisk(t *testing.T) {
	t.Parallel()
	o := testOptions(nil)
	o.Dir, o.MemTableBytes = filepath.Join(t.TempDir(), "s"), 16<<20
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	if n := onDisk(t, o.Dir); n > 2<<20 {
		t.Errorf("an empty store takes %d bytes", n)
	}
	fillAndDelete(t, s, "a", 40_000)
	s.State().MarkEmptied([]byte{kv.UserPrefix}, []byte{kv.EndPrefix})
	full := onDisk(t, o.Dir)
	reclaimAll(t, s)
	// Pebble removes files in the background, and Close waits for that to finish.
	must(t, s.Close())
	if n := onDisk(t, o.Dir); n > 2<<20 {
		t.Errorf("an emptied store takes %d bytes, and took %d before it became idle", n, full)
	}
	o.Create = false
	s = mustOpen(t, o)
}

func TestALargeSpanIsReclaimedInPieces(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewMem())
	o.Simulated = true // no compactions
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	for _, key := range []string{" a", " c", " d", " e", " g"} {
		must(t, s.db.Set(versionKey(key, 1), nil, pebble.NoSync))
		must(t, s.db.Flush())
	}
	whole := keys.SpanIn(keys.PrefixData, []byte(" b"), []byte(" f"))
	d, e := versionKey(" d", 1), versionKey(" e", 1)
	for size, want := range map[uint64][]keys.Span{
		1 << 20: {whole}, 1: {{Lo: whole.Lo, Hi: d}, {Lo: d, Hi: e}, {Lo: e, Hi: whole.Hi}},
	} {
		if got, err := s.divide(whole, size); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("pieces of %d bytes: %q, %v", size, got, err)
		}
	}
}
