package kvfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"

	"github.com/flotilla-kv/flotilla/client"
)

// exportOf returns an export of the values, with numbered keys.
func exportOf(t *testing.T, format string, values ...string) string {
	t.Helper()
	var out strings.Builder
	_, err := Export(&out, format, func(each func(client.KeyValue) error) (err error) {
		for i, v := range values {
			err = errors.Join(err, each(client.KeyValue{Key: fmt.Appendf(nil, "k%04d", i), Value: []byte(v)}))
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return out.String()
}

// valuesOf returns the values that an import from a pipe would write.
func valuesOf(t *testing.T, file string) (values []string, _ error) {
	r, err := Open(t.Context(), strings.NewReader(file), &Options{})
	if err != nil {
		return nil, err
	}
	for {
		row, err := r.Next()
		if errors.Is(err, io.EOF) {
			return values, r.Close()
		} else if err != nil {
			return values, errors.Join(err, r.Close())
		}
		values = append(values, string(row.Value))
	}
}

func withCRLF(text string) string { return strings.ReplaceAll(text, "\n", "\r\n") }

// savings are the ways in which editors, git and shells save a text file again.
var savings = map[string]func(string) string{
	"unchanged":     func(text string) string { return text },
	"CRLF":          withCRLF,
	"mark":          func(text string) string { return byteOrderMark + text },
	"mark and CRLF": func(text string) string { return byteOrderMark + withCRLF(text) },
	"UTF-16": func(text string) string {
		wide, _ := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(withCRLF(text))
		return wide
	},
}

func TestAnExportIsReadCompletelyOrNotAtAll(t *testing.T) {
	t.Parallel()
	want := []string{"é", "ends with\r", "a\r\nb\t", ""}
	for _, format := range []string{"tsv", "jsonl"} {
		clean := exportOf(t, format, want...)
		for how, save := range savings {
			all, needed := save(clean), len(save(strings.TrimSuffix(clean, "\n")))
			for _, file := range []string{all, all[:needed]} {
				if got, err := valuesOf(t, file); err != nil || !slices.Equal(got, want) {
					t.Errorf("%s, %s: %q, %v", format, how, got, err)
				}
			}
			for n := range needed {
				if got, err := valuesOf(t, all[:n]); err == nil || got != nil {
					t.Errorf("%s, %s, cut to %q: %q, %v", format, how, all[:n], got, err)
				}
			}
			if got, err := valuesOf(t, all+all); err != nil || len(got) != 2*len(want) {
				t.Errorf("%s, %s, twice: %q, %v", format, how, got, err)
			}
		}
		for n := 1; n < len(clean)-1; n++ {
			if got, err := valuesOf(t, clean[n:]); err == nil || got != nil {
				t.Errorf("%s, only its end %q: %q, %v", format, clean[n:], got, err)
			}
		}
	}
}

func TestALongPipeIsVerifiedBeforeItsFirstRecord(t *testing.T) {
	t.Parallel()
	for format, size := range map[string]int{"jsonl": 2 * HeadBytes, "tsv": spoolMemory + HeadBytes} {
		var want []string
		for c := range byte(16) {
			want = append(want, string(bytes.Repeat([]byte{'a' + c}, size/16)))
		}
		all := exportOf(t, format, want...)
		if got, err := valuesOf(t, withCRLF(all)); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s: %d values, %v", format, len(got), err)
		}
		atLine := all[:strings.LastIndexByte(all[:len(all)-1], '\n')+1]
		for _, file := range []string{atLine, all[:len(all)/2], strings.Replace(all, "ppp", "ppq", 1)} {
			got, err := valuesOf(t, file)
			if _, refused := errors.AsType[*VerifyError](err); !refused || got != nil {
				t.Errorf("%s, %d of %d bytes: %d values, %v", format, len(file), len(all), len(got), err)
			}
		}
	}
}
