package kvfile

import (
	"bufio"
	"bytes"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/flotilla-kv/flotilla/client"
)

// readBack reads a file as kv import does.
func readBack(file []byte, whole bool, r Options) (all []client.KeyValue, f form, err error) {
	head := file
	if !whole {
		head = file[:len(file)/2]
	}
	f, err = r.detectForm(head, whole)
	if err != nil {
		return nil, f, err
	}
	for s := newReader(f.decode(bytes.NewReader(file)), f); ; {
		r, err := s.Next()
		if errors.Is(err, io.EOF) {
			return all, f, nil
		}
		if err != nil {
			return all, f, err
		}
		all = append(all, client.KeyValue{Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value)})
	}
}

// file writes rows without the header and the checksum of an export.
func file(t rapid.TB, format string, rows []client.KeyValue) []byte {
	var out bytes.Buffer
	write := map[string]RowWriter{"tsv": WriteTSV, "jsonl": WriteJSON}[format]
	w := bufio.NewWriterSize(&out, 16)
	for _, r := range rows {
		if err := write(w, r); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Flush(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func same(a, b client.KeyValue) bool {
	return bytes.Equal(a.Key, b.Key) && bytes.Equal(a.Value, b.Value)
}

func show(rows []client.KeyValue) string {
	var all []string
	for _, r := range rows {
		all = append(all, fmt.Sprintf("%q=%q", r.Key, r.Value))
	}
	return strings.Join(all, " ")
}

// anyRows generates sorted rows full of bytes that are special in other file formats.
func anyRows() *rapid.Generator[[]client.KeyValue] {
	piece := rapid.OneOf(
		rapid.SampledFrom([]string{
			"", "k", "\r", "\n", "\t", "\\", `"`, `""`, ",", ";", "\ufeff", "\xff\xfe", "\xfe\xff", "\x00",
			" ", "a\x00", "\x00a", "{", `{"key":"a",`, `"value":""}`, "key", "value", `\x41`, "sep=;", "é",
			"PK\x03\x04", "\x1f\x8b", "\xeb", "[{", "#",
		}),
		rapid.Map(rapid.SliceOfN(rapid.Byte(), 0, 4), func(b []byte) string { return string(b) }),
	)
	text := rapid.Map(rapid.SliceOfN(piece, 0, 4), func(all []string) string {
		return strings.Join(all, "")
	})
	return rapid.Map(rapid.SliceOfN(rapid.Custom(func(t *rapid.T) client.KeyValue {
		key := text.Filter(func(s string) bool { return s != "" }).Draw(t, "key")
		return client.KeyValue{Key: []byte(key), Value: []byte(text.Draw(t, "value"))}
	}), 1, 5), func(all []client.KeyValue) []client.KeyValue {
		slices.SortStableFunc(all, func(a, b client.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
		return slices.CompactFunc(all, func(a, b client.KeyValue) bool { return bytes.Equal(a.Key, b.Key) })
	})
}

// Every export is read correctly if the format is specified. Otherwise it may be rejected as
// ambiguous, in which case the error suggests a flag that makes the import succeed.
func TestExportIsReadByteForByte(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		rows := anyRows().Draw(t, "rows")
		whole := rapid.Bool().Draw(t, "whole")
		for _, format := range []string{"tsv", "jsonl"} {
			out := file(t, format, rows)
			whole := whole || !bytes.Contains(out[:len(out)/2], []byte{'\n'})
			for _, r := range []Options{{Format: format}, {Exact: new(true)}, {}} {
				got, f, err := readBack(out, whole, r)
				if !f.exact && r.Exact == nil && (slices.Contains(f.notes, noteReturns) ||
					slices.Contains(f.notes, noteMark)) {
					continue // the file is read as ordinary text, and a note mentions the removed bytes
				}
				if errors.Is(err, errTwoReadings) && r.Format == "" && r.Exact == nil {
					continue // after the head
				}
				ask, refused := errors.AsType[*ambiguousError](err)
				if refused && r.Format == "" && r.Exact == nil {
					if !strings.Contains(ask.text, "--exact ") && !strings.Contains(ask.text, "--header=false") {
						t.Fatalf("%q is rejected, and no suggested flag reads it: %v", out, err)
					}
					continue
				}
				if err != nil || !slices.EqualFunc(got, rows, same) {
					t.Fatalf("%q read as %v with %+v: %s, %v", out, f, r, show(got), err)
				}
			}
		}
	})
}

// The parser must match encoding/csv on inputs whose line endings encoding/csv does not rewrite.
func TestCSVMatchesStandardLibrary(t *testing.T) {
	t.Parallel()
	cell := rapid.Map(rapid.SliceOfN(rapid.SampledFrom([]string{
		"a", "\"", ",", ";", "\n", " ", "\\", "é",
	}), 0, 5), func(all []string) string { return strings.Join(all, "") })
	rapid.Check(t, func(t *rapid.T) {
		key := "k" + cell.Draw(t, "key")
		value := "v" + cell.Draw(t, "value")
		var out bytes.Buffer
		w := csv.NewWriter(&out)
		w.Comma = rapid.SampledFrom([]rune{',', ';', '\t'}).Draw(t, "separator")
		w.UseCRLF = false
		_ = w.Write([]string{key, value})
		w.Flush()
		got, _, err := readBack(out.Bytes(), true, Options{
			Format: "csv", Separator: string(w.Comma), Header: new(false), Trim: new(false),
		})
		if err != nil || len(got) != 1 || string(got[0].Key) != key || string(got[0].Value) != value {
			t.Fatalf("%q: %s, %v", out.String(), show(got), err)
		}
	})
}

// FuzzImport checks that parsing terminates on any input, and that every parsed record survives an
// export and import.
func FuzzImport(f *testing.F) {
	for _, seed := range []string{
		"a\tb\n", "a,\"b\"\"\n\"\r\n", "\xff\xfea\x00,\x00b\x00", "{\"key\":\"a\",\"value\":\"b\"}",
		"\\x61\tb\r\n", "sep=;\na;b", "\ufeffkey\tvalue\na\t1", "a;1,5\rb;2", "a\tC:\\temp\r\n",
	} {
		f.Add([]byte(seed), int64(0), false)
	}
	f.Fuzz(func(t *testing.T, data []byte, skip int64, header bool) {
		rows, _, err := readBack(data, true, Options{Skip: max(0, skip), Header: &header})
		if err != nil {
			return
		}
		for _, row := range rows {
			if len(row.Key) == 0 {
				t.Fatal("an empty key")
			}
			again, _, err := readBack(file(t, "tsv", []client.KeyValue{row}), true, Options{Format: "tsv"})
			if err != nil || len(again) != 1 || !same(again[0], row) {
				t.Fatalf("%s: %s, %v", show([]client.KeyValue{row}), show(again), err)
			}
		}
	})
}

// The first release read every file byte for byte, whatever its key order.
func TestExplicitFormatIsReadByteForByte(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		rows := anyRows().Draw(t, "rows")
		slices.Reverse(rows)
		out := file(t, "tsv", rows)
		got, f, err := readBack(out, true, Options{Format: "tsv"})
		if err != nil || !slices.EqualFunc(got, rows, same) {
			t.Fatalf("%q read as %v: %s, %v", out, f, show(got), err)
		}
	})
}
