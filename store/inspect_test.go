package store

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// mustInspect inspects a disk, and fails the test on any attempt to write to it.
func mustInspect(t *testing.T, fs vfs.FS) *Inspection {
	t.Helper()
	in, err := inspect(errorfs.Wrap(fs, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind.ReadOrWrite() == errorfs.OpIsWrite && op.Kind != errorfs.OpFileClose {
			t.Errorf("operation %d writes to %s", op.Kind, op.Path)
		}
		return nil
	})), "data", testKeys())
	must(t, err)
	t.Cleanup(func() { must(t, in.Close()) })
	return in
}

func userKeys(t *testing.T, in *Inspection) (found []string, unreadable []Span) {
	t.Helper()
	users := Span{[]byte(" "), []byte("!")}
	unreadable, err := in.Versions(users, false, func(key []byte, _ mvcc.Version) error {
		found = append(found, string(key))
		return nil
	})
	must(t, err)
	return found, unreadable
}

// wantDamaged checks that a file is listed as damaged, and returns its entry.
func wantDamaged(t *testing.T, in *Inspection, path string) Damage {
	t.Helper()
	_, err := in.CheckTables(t.Context())
	must(t, err)
	for _, d := range in.Damage() {
		if "data/"+d.File == path {
			return d
		}
	}
	t.Fatalf("%s is not in %+v", path, in.Damage())
	return Damage{}
}

func TestInspectionOfAnIntactStoreFindsAllKeysAndNoDamage(t *testing.T) {
	t.Parallel()
	in := mustInspect(t, flushedStore(t))
	tables, err := in.CheckTables(t.Context())
	must(t, err)
	found, unreadable := userKeys(t, in)
	if tables != 2 || len(found) != damageKeys || unreadable != nil || len(in.Damage()) > 0 {
		t.Errorf("%d tables, %d keys, unreadable %q, damage %+v", tables, len(found), unreadable, in.Damage())
	}
}

// Wherever a table is damaged, each key is either read or in a span that is reported.
func TestInspectionAccountsForEveryKeyOfADamagedTable(t *testing.T) {
	t.Parallel()
	disk := flushedStore(t)
	table := newestFile(t, disk, "", ".sst")
	const missing = 100
	fewest := damageKeys
	for _, percent := range []int{0, 20, 40, 60, 80, 90, 95, 99, missing} {
		fs := disk.CrashClone(vfs.CrashCloneCfg{})
		if percent == missing {
			must(t, fs.Remove(table))
		} else {
			flip(t, fs, table, percent)
		}
		in := mustInspect(t, fs)
		found, unreadable := userKeys(t, in)
		affected := wantDamaged(t, in, table).Unreadable
		for i := range damageKeys {
			key := fmt.Appendf(nil, " k%03d", i)
			holds := func(sp Span) bool {
				return bytes.Compare(sp.Start, key) <= 0 && bytes.Compare(key, sp.End) < 0
			}
			read := slices.Contains(found, string(key))
			if read == slices.ContainsFunc(unreadable, holds) || !read && !holds(affected) {
				t.Fatalf("at %d %%: %q read: %v; unreadable %q, affected %q", percent, key, read, unreadable, affected)
			}
		}
		if lost := damageKeys - len(found); lost > 0 {
			fewest = min(fewest, lost)
		}
	}
	if fewest > 40 { // a block holds about 32 keys, and a table 200
		t.Errorf("one bad block costs %d keys", fewest)
	}
}

func TestInspectionNamesADamagedManifest(t *testing.T) {
	t.Parallel()
	disk := flushedStore(t)
	manifest := newestFile(t, disk, "MANIFEST-", "")
	for percent, want := range map[int]int{0: 0, 95: damageKeys / 2} {
		fs := disk.CrashClone(vfs.CrashCloneCfg{})
		flip(t, fs, manifest, percent)
		in := mustInspect(t, fs)
		if found, _ := userKeys(t, in); len(found) != want || !wantDamaged(t, in, manifest).LostWrites {
			t.Errorf("at %d %%: %d keys, want %d; damage %+v", percent, len(found), want, in.Damage())
		}
	}
}

// The record that applies an entry refers to the entry's bytes in an earlier record. If those are
// damaged, the write is lost rather than replayed with the wrong value. Later writes survive.
func TestInspectionContinuesAfterADamagedJournalRecord(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	s := mustOpen(t, testOptions(mem))
	g := mustGroup(t, s, 1)
	for i, key := range []string{" a", " b", " c"} {
		var write pebble.Batch
		must(t, write.Set(mvcc.AppendKey(nil, []byte(key), 5),
			mvcc.AppendValue(nil, mvcc.Version{Value: []byte(strings.Repeat("value of"+key, 20))}), nil))
		es := entries(uint64(i+1), uint64(i+1), 1)
		es[0].Data = write.Repr()
		s.with(t, true, func(b *Batch) { must(t, g.Append(b, es)) })
		s.with(t, true, func(b *Batch) {
			b.ReadFrom(g)
			must(t, b.ApplyEntry(es[0], es[0].Data))
		})
	}
	fs := mem.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Close())
	segment := newestFile(t, fs, "", ".log")
	flipAt(t, fs, segment, "value of b")
	in := mustInspect(t, fs)
	if found, _ := userKeys(t, in); !slices.Equal(found, []string{" a", " c"}) ||
		!wantDamaged(t, in, segment).LostWrites {
		t.Errorf("keys %q, damage %+v", found, in.Damage())
	}
}

func TestInspectionNoticesALostJournalTail(t *testing.T) {
	t.Parallel()
	fs := filledStore(t, 0)
	segment := newestFile(t, fs, "", ".log")
	data := readFile(t, fs, segment)
	must(t, writeFile(fs, segment, data[:len(data)/2]))
	if !wantDamaged(t, mustInspect(t, fs), segment).LostWrites {
		t.Error("the loss is not reported")
	}
}
