package rows

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// randomRows returns rows with many equal keys and timestamps, and keys that are prefixes of each
// other. The values are distinct, so they reveal an unstable sort.
func randomRows(n int) []Row {
	random := rand.New(rand.NewPCG(1, uint64(n)))
	list := make([]Row, n)
	for i := range list {
		key := []byte("shared/")
		for range random.IntN(12) {
			key = append(key, byte(random.IntN(2)*255))
		}
		list[i] = Row{Key: key, Timestamp: hlc.Timestamp(random.IntN(3)), Deleted: i%7 == 0}
		if !list[i].Deleted {
			list[i].Value = fmt.Appendf(nil, "secret-%d-%s", i, strings.Repeat("x", random.IntN(90)))
		}
	}
	return list
}

func filled(t *testing.T, cfg SorterConfig, list []Row) *Sorter {
	t.Helper()
	s := NewSorter(cfg)
	t.Cleanup(func() { s.Close() })
	for _, r := range list {
		if err := s.Add(r); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func TestSorterIsStableAtEveryMemoryLimit(t *testing.T) {
	for _, c := range []struct{ rows, memory int }{
		{0, 0}, {3000, 0}, {6000, 300 << 10}, {3000, 4 << 10}, {50, 1},
	} {
		want := randomRows(c.rows)
		s := filled(t, SorterConfig{Dir: t.TempDir(), MemoryBytes: c.memory}, want)
		slices.SortStableFunc(want, Compare)
		for pass := range 2 {
			it, err := s.Iterate(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			got, err := Collect(it)
			if err != nil || len(got) != len(want) || len(got) > 0 && !reflect.DeepEqual(got, want) {
				t.Fatalf("%+v, pass %d: %d rows differ from a stable sort: %v", c, pass, len(got), err)
			}
		}
		memory := 0
		for _, r := range s.runs {
			memory += r.maxBlock
		}
		if spilled := len(s.runs) > 0; spilled != (c.memory > 0) || len(s.runs) > 2 && memory > c.memory {
			t.Errorf("%+v: the last merge reads %d runs with %d bytes", c, len(s.runs), memory)
		}
	}
}

func TestSpillFileHasNoNameAndNoPlaintext(t *testing.T) {
	dir := t.TempDir()
	s := filled(t, SorterConfig{Dir: dir, MemoryBytes: 8 << 10}, randomRows(500))
	if names, err := os.ReadDir(dir); err != nil || len(names) > 0 {
		t.Errorf("a kill would leave %v behind (%v)", names, err)
	}
	data, err := io.ReadAll(io.NewSectionReader(s.file.file, 0, s.file.size))
	if err != nil || len(data) == 0 {
		t.Fatalf("read %d bytes: %v", len(data), err)
	}
	if bytes.Contains(data, []byte("secret")) || bytes.Contains(data, []byte("shared/")) {
		t.Error("the spill file holds plaintext")
	}
}

func TestDamagedSpillFileIsAnError(t *testing.T) {
	for name, damage := range map[string]func(*spillFile) error{
		"truncated": func(f *spillFile) error { return f.file.Truncate(f.size - 1) },
		"length":    func(f *spillFile) error { _, err := f.file.WriteAt([]byte{1}, 0); return err },
		"block":     func(f *spillFile) error { _, err := f.file.WriteAt([]byte("damaged!"), 99); return err },
	} {
		s := filled(t, SorterConfig{Dir: t.TempDir(), MemoryBytes: 200 << 10}, randomRows(3000))
		it, err := s.Sort(t.Context())
		if err := errors.Join(err, damage(s.file)); err != nil {
			t.Fatal(err)
		}
		if _, err := Collect(it); err == nil || errors.Is(err, io.EOF) {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

func TestSorterThatCannotSpillReturnsNoRows(t *testing.T) {
	s := NewSorter(SorterConfig{Dir: filepath.Join(t.TempDir(), "missing"), MemoryBytes: 1})
	if err := errors.Join(s.Add(Row{}), s.Add(Row{})); err == nil || !strings.Contains(err.Error(), "TMPDIR") {
		t.Errorf("add: %v", err)
	}
	if _, err := s.Sort(t.Context()); err == nil {
		t.Error("sorted an incomplete input")
	}
}

func TestNewestOfMergePrefersTheEarlierSource(t *testing.T) {
	row := func(key, value string, ts hlc.Timestamp) Row {
		return Row{Key: []byte(key), Value: []byte(value), Timestamp: ts}
	}
	got, err := Collect(Newest(Merge(
		FromSlice([]Row{row("a", "old", 1), row("b", "first", 5)}),
		FromSlice(nil),
		FromSlice([]Row{row("a", "new", 2), row("b", "second", 5), row("c", "only", 1)}),
	)))
	want := []Row{row("a", "new", 2), row("b", "first", 5), row("c", "only", 1)}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, %v", got, err)
	}
}

func TestCutRejectsTruncatedRows(t *testing.T) {
	packed := Append(nil, Row{Key: []byte("key"), Value: []byte("value"), Timestamp: 1 << 60})
	for n := range packed {
		if _, _, err := Cut(packed[:n]); err != ErrMalformed {
			t.Errorf("%d of %d bytes: %v", n, len(packed), err)
		}
	}
}
