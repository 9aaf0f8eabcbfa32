package format

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

func must[T any](value T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

func plainBackup(t testing.TB) *Backup {
	t.Helper()
	return must(Init(t.Context(), target.NewMemory(), Config{Cluster: 7, Seed: 9}))(t)
}

func put(key, value string, ts hlc.Timestamp) rows.Row {
	r := rows.Row{Key: []byte(" " + key), Timestamp: ts}
	if value != "" {
		r.Value = []byte(value)
	}
	return r
}

func del(key string, ts hlc.Timestamp) rows.Row {
	return rows.Row{Key: []byte(" " + key), Timestamp: ts, Deleted: true}
}

func stream(list ...rows.Row) rows.Iterator { return rows.FromSlice(list) }

// readAll returns the rows of an object, or of the parts that it lists.
func readAll(t testing.TB, b *Backup, o Object) (list []rows.Row, err error) {
	t.Helper()
	parts := []Part{{Span: AllKeys(), Rows: -1, Object: o}}
	if o.Kind == KindBase || o.Kind == KindLogManifest {
		if parts, err = b.ReadManifest(t.Context(), o); err != nil {
			return nil, err
		}
	}
	for _, p := range parts {
		if p.Rows == 0 {
			continue
		}
		blob, err := b.Fetch(t.Context(), p.Object)
		if err != nil {
			return nil, err
		}
		it, err := b.PartRows(blob, p)
		if err != nil {
			return nil, err
		}
		more, err := rows.Collect(it)
		if err != nil {
			return nil, err
		}
		list = append(list, more...)
	}
	return list, nil
}

func TestLogRoundTrip(t *testing.T) {
	t.Parallel()
	want := []rows.Row{
		put("", "", 11), put("a", "3", 20), del("a", 15), put("a", "1", 11),
		put("big", strings.Repeat("v", 3*bufferBytes), 12), put("\xff", "\x00", 13),
	}
	input := slices.Insert(slices.Clone(want), 1, want[1]) // the duplicate is dropped
	for limit, kind := range map[int]Kind{1: KindLogManifest, 50: KindLogManifest, MaxPartBytes: KindLog} {
		b := plainBackup(t).WithPartBytes(limit)
		o := must(b.WriteLog(t.Context(), 1, 10, 20, stream(input...)))(t)
		if got := must(readAll(t, b, o))(t); o.Kind != kind || !reflect.DeepEqual(got, want) {
			t.Errorf("with parts of %d bytes, %v has %d rows that differ", limit, o.Name, len(got))
		}
		if listed := must(b.Logs(t.Context(), 1, 19))(t); !slices.Equal(listed, []Object{o}) {
			t.Errorf("the log after 19 is %v", listed)
		}
		if listed := must(b.Logs(t.Context(), 1, 20))(t); len(listed) > 0 {
			t.Errorf("the log after its end is %v", listed)
		}
	}
}

func TestLogManifestIsWrittenAfterItsParts(t *testing.T) {
	t.Parallel()
	for failing := range 3 {
		b, puts := plainBackup(t).WithPartBytes(1), 0
		b.target.(*target.Memory).SetFaults(func(op target.Op, _ string) target.Fault {
			if puts++; op == target.OpPut && puts == failing+1 {
				return target.LoseRequest
			}
			return target.NoFault
		})
		_, err := b.WriteLog(t.Context(), 1, 1, 2, stream(put("a", "", 2), put("b", "", 2), put("c", "", 2)))
		if logs := must(b.Logs(t.Context(), 1, 0))(t); !errors.Is(err, target.ErrInjected) || len(logs) > 0 {
			t.Errorf("after part %d failed with %v, the log is %v", failing, err, logs)
		}
	}
}

func TestInvalidInputIsNotStored(t *testing.T) {
	t.Parallel()
	b, ctx := plainBackup(t), t.Context()
	for name, list := range map[string][]rows.Row{
		"unsorted keys":     {put("b", "", 11), put("a", "", 11)},
		"unsorted versions": {put("a", "", 11), put("a", "", 12)},
		"too old":           {put("a", "", 10)},
		"too new":           {put("a", "", 21)},
		"local key":         {{Key: []byte{1}, Timestamp: 11}},
	} {
		if _, err := b.WriteLog(ctx, 1, 10, 20, stream(list...)); err == nil {
			t.Errorf("a log file accepted: %s", name)
		}
	}
	span := Span{[]byte(" a"), []byte(" c")}
	for name, list := range map[string][]rows.Row{
		"deletion": {del("a", 5)}, "two versions": {put("a", "", 6), put("a", "", 5)},
		"outside the span": {put("c", "", 5)},
	} {
		if _, err := b.WriteParts(ctx, 1, span, 10, stream(list...)); err == nil {
			t.Errorf("a part accepted: %s", name)
		}
	}
	all := AllKeys()
	part := func(start, end []byte) Part { return Part{Span: Span{start, end}, Timestamp: 5} }
	foreign := Object{Name{Timeline: 2, Kind: KindPart, To: 5}, 1}
	for name, parts := range map[string][]Part{
		"no parts":       nil,
		"gap":            {part(all.Start, span.Start), part(span.End, all.End)},
		"overlap":        {part(all.Start, span.End), part(span.Start, all.End)},
		"late start":     {part(span.Start, all.End)},
		"early end":      {part(all.Start, span.End)},
		"other timeline": {{Span: all, Timestamp: 5, Rows: 1, Object: foreign}},
	} {
		if _, err := b.WriteBase(ctx, 1, parts); err == nil {
			t.Errorf("a manifest accepted: %s", name)
		}
	}
	if timelines := must(b.Timelines(ctx))(t); len(timelines) > 0 {
		t.Errorf("objects were stored in %v", timelines)
	}
}

func TestNamesHaveOneSpelling(t *testing.T) {
	t.Parallel()
	for kind := KindLog; kind <= KindDraft; kind++ {
		n := Name{0xab, kind, 0xc, 0xd, sha256.Sum256(nil)}
		text := n.String()
		if got, ok := ParseName(text); !ok || got != n || target.CheckName(text) != nil {
			t.Errorf("%s is parsed as %v", text, got)
		}
		for _, other := range []string{
			text + ".bak", text[1:], text[:len(text)-1], "+" + text[1:], strings.Replace(text, "ab", "AB", 1),
			strings.Replace(text, "e3b0", "E3B0", 1), strings.Replace(text, "0c-", "0e-", 1),
		} {
			if _, ok := ParseName(other); ok {
				t.Errorf("%s is accepted", other)
			}
		}
	}
	m := Mark{Name{Timeline: 1, Kind: KindBase, From: 2, To: 3}, Trimmed, 4}
	if got, ok := ParseMark(m.String()); !ok || got != m || target.CheckName(m.String()) != nil {
		t.Errorf("%v is parsed as %v", m, got)
	}
}

func TestRenamedAndForeignObjectsAreRefused(t *testing.T) {
	t.Parallel()
	b, ctx := plainBackup(t), t.Context()
	o := must(b.WriteLog(ctx, 1, 10, 20, stream()))(t)
	data := must(b.Fetch(ctx, o))(t).data
	longer, moved := o, o
	longer.To, moved.Timeline = 30, 2
	for _, c := range []struct {
		cfg  Config
		as   Object
		want string
	}{
		{Config{Cluster: 7, Seed: 9}, longer, "renamed"}, {Config{Cluster: 7, Seed: 9}, moved, "renamed"},
		{Config{Cluster: 8, Seed: 9}, o, "copied"}, {Config{Cluster: 7, Seed: 10}, o, "copied"},
	} {
		other := must(Init(ctx, target.NewMemory(), c.cfg))(t)
		if err := other.put(ctx, c.as.String(), data); err != nil {
			t.Fatal(err)
		}
		_, err := readAll(t, other, c.as)
		if !errors.Is(err, ErrDamaged) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func TestInitNeedsAnEmptyTarget(t *testing.T) {
	t.Parallel()
	b, ctx := plainBackup(t), t.Context()
	if _, err := Init(ctx, b.target, Config{Cluster: 8}); !errors.Is(err, ErrExists) {
		t.Errorf("over a backup: %v", err)
	}
	if err := b.CheckCluster(8); !errors.Is(err, ErrOtherCluster) || b.CheckCluster(7) != nil {
		t.Errorf("another cluster: %v", err)
	}
	must(b.WriteLog(ctx, 1, 10, 20, stream()))(t)
	other := target.NewMemory()
	if err := errors.Join(b.target.Delete(ctx, ConfigName), other.Put(ctx, "notes", nil)); err != nil {
		t.Fatal(err)
	}
	if _, err := Init(ctx, b.target, Config{Cluster: 8}); !errors.Is(err, ErrDamaged) {
		t.Errorf("over a backup that lost %s: %v", ConfigName, err)
	}
	if _, err := Init(ctx, other, Config{Cluster: 8}); err == nil {
		t.Error("a backup was created among other files")
	}
	if _, err := Open(ctx, other, nil); !errors.Is(err, ErrNoBackup) {
		t.Errorf("open without a backup: %v", err)
	}
}

func TestEveryChangeToTheConfigIsDetected(t *testing.T) {
	t.Parallel()
	b, ctx := plainBackup(t), t.Context()
	original := must(b.get(ctx, ConfigName, maxConfigBytes))(t)
	for i := range original {
		flipped := bytes.Clone(original)
		flipped[i] ^= 1 << (i % 7)
		for _, data := range [][]byte{flipped, original[:i]} {
			if err := b.put(ctx, ConfigName, data); err != nil {
				t.Fatal(err)
			}
			if _, err := Open(ctx, b.target, nil); !strings.Contains(fmt.Sprint(err), ConfigName) {
				t.Fatalf("%q: %v", data, err)
			}
		}
	}
}

// blobOf compresses the raw contents of an object.
func blobOf(name Name, raw []byte, enc *zstd.Encoder) Blob {
	return Blob{Object{Name: name}, enc.EncodeAll(raw, nil)}
}

func TestLargeWindowIsRefused(t *testing.T) {
	t.Parallel()
	b := plainBackup(t)
	o := must(b.WriteLog(t.Context(), 1, 10, 20, stream(put("a", strings.Repeat("v", 1<<18), 11))))(t)
	blob := must(b.Fetch(t.Context(), o))(t)
	const windowByte, gibibyteExponent = 5, 30 - 10 // RFC 8878, section 3.1.1.1.2
	blob.data[windowByte] = gibibyteExponent << 3
	if _, err := b.Rows(blob); !errors.Is(err, ErrDamaged) {
		t.Errorf("an object that asks for a window of 1 GiB: %v", err)
	}
}

// FuzzReader feeds the reader both stored bytes and, to get past zstd's checksum, raw contents.
func FuzzReader(f *testing.F) {
	b, ctx := plainBackup(f), f.Context()
	small := b.WithPartBytes(40)
	list := []rows.Row{put("a", "1", 11), put("b", "", 12), put("c", "3", 13), put("d", "4", 14)}
	parts := must(small.WriteParts(ctx, 1, AllKeys(), 20, stream(list...)))(f)
	objects := []Object{
		must(b.WriteLog(ctx, 1, 10, 20, stream(append(list, del("d", 11))...)))(f),
		must(small.WriteLog(ctx, 1, 10, 20, stream(list...)))(f),
		must(b.WriteBase(ctx, 1, parts))(f), parts[0].Object,
	}
	enc := must(zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(1<<16),
		zstd.WithEncoderLevel(zstd.SpeedFastest)))(f)
	dec := must(zstd.NewReader(nil, zstd.WithDecoderConcurrency(1)))(f)
	defer dec.Close()
	for i, o := range objects {
		stored := must(b.Fetch(ctx, o))(f).data
		raw := must(dec.DecodeAll(stored, nil))(f)
		f.Add(uint8(i), false, stored)
		f.Add(uint8(i), true, raw)
		f.Add(uint8(i), true, raw[:len(raw)-1])
		f.Add(uint8(i), true, append(raw[:len(raw)-3:len(raw)-3], bytes.Repeat([]byte{0xff}, 12)...))
	}
	f.Fuzz(func(t *testing.T, index uint8, compress bool, data []byte) {
		blob := Blob{objects[int(index)%len(objects)], data}
		if compress {
			blob = blobOf(blob.Name, data, enc)
		}
		if err := decodeAndCheck(t, b, blob); err != nil && !errors.Is(err, ErrDamaged) {
			t.Errorf("the error does not report damage: %v", err)
		}
	})
}

// decodeAndCheck fails the test if the reader returns anything that its callers could trip over.
func decodeAndCheck(t *testing.T, b *Backup, blob Blob) error {
	if blob.Kind == KindBase || blob.Kind == KindLogManifest {
		parts, err := b.decodeManifest(blob)
		for _, p := range parts {
			if got, ok := ParseName(p.Object.String()); p.Rows > 0 && (!ok || got.Timeline != blob.Timeline) {
				t.Errorf("a part is named %v", p.Object.Name)
			}
		}
		return err
	}
	it, err := b.Rows(blob)
	if err != nil {
		return err
	}
	defer it.Close() //nolint:errcheck // reads from memory
	for previous := (rows.Row{}); ; {
		row, err := it.Next()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if rows.Compare(previous, row) >= 0 || row.Timestamp > blob.To || !AllKeys().Contains(row.Key) {
			t.Errorf("%+v follows %+v", row, previous)
		}
		previous = row.Clone()
	}
}
