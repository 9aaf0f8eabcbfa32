package kvfile

import (
	"strings"
	"testing"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/encoding/unicode/utf32"
)

func TestEncodingIsThatOfTheMarkOrTheFlag(t *testing.T) {
	t.Parallel()
	for _, x := range []struct{ flag, file, want string }{
		{"windows-1252", "a,\x80\n", "€"},
		{"CP1252", "a,\x80\n", "€"},
		{"latin1", "a,\x80\n", "€"},
		{"cp850", "a,\x82\n", "é"},
		{"gb2312", "a,\xb9\xfa\n", "国"},
		{"utf8", "a,\ufffd\n", "\ufffd"},
		{"utf-16", "a\x00,\x00\xe9\x00", "é"},
		{"utf-16", "\xfe\xff\x00a\x00,\x00\xe9", "é"},
		{"windows-1252", "\ufeffa,é\n", "é"},
		{"utf-8", "\xff\xfea\x00,\x00\xe9\x00", "é"},
	} {
		got, _, err := readBack([]byte(x.file), true, Options{Encoding: x.flag})
		if err != nil || len(got) != 1 || string(got[0].Key) != "a" || string(got[0].Value) != x.want {
			t.Errorf("%q as %s: %s, %v", x.file, x.flag, show(got), err)
		}
	}
}

func TestUndecodableTextIsRejected(t *testing.T) {
	t.Parallel()
	const wideJSON = "\xff\xfe{\x00\"\x00k\x00e\x00y\x00\"\x00:\x00\"\x00\x00\xd8\"\x00}\x00"
	for name, x := range map[string]struct{ flag, file, want string }{
		"half of a surrogate pair": {"", "\xff\xfea\x00,\x00\x00\xd8b\x00", "U+FFFD"},
		"the same in JSON":         {"", wideJSON, "U+FFFD"},
		"truncated UTF-16":         {"", "\xff\xfea\x00,\x00b", "U+FFFD"},
		"invalid after a mark":     {"", "\ufeffa,\xe9\n", "not UTF-8"},
		"invalid in the encoding":  {"shift_jis", "a,\x81\n", "U+FFFD"},
		"sorted, windows-1252":     {"", "a\t20\xb0\nb\t\xa35\n", "--encoding"},
		"unknown encoding":         {"klingon", "a,1\n", "unknown --encoding"},
		"unsupported encoding":     {"utf-7", "a,1\n", "unknown --encoding"},
	} {
		got, _, err := readBack([]byte(x.file), true, Options{Encoding: x.flag})
		if err == nil || !strings.Contains(err.Error(), x.want) {
			t.Errorf("%s: %s, %v", name, show(got), err)
		}
	}
}

// Such files can parse as an export of binary keys and values.
func TestUnmarkedUTF16AndUTF32AreRejected(t *testing.T) {
	t.Parallel()
	for _, e := range []encoding.Encoding{
		unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM),
		unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM),
		utf32.UTF32(utf32.LittleEndian, utf32.UseBOM), utf32.UTF32(utf32.LittleEndian, utf32.IgnoreBOM),
		utf32.UTF32(utf32.BigEndian, utf32.UseBOM), utf32.UTF32(utf32.BigEndian, utf32.IgnoreBOM),
	} {
		for _, text := range []string{
			"a\t1", "a\t1\n", "a\t1\nb\t2\n", "b\té\r\na\t2\r\n", "a\t1\nb\t2", "国\t家\n", "a,1\nb,2\n",
			`{"key":"a","value":"1"}` + "\n",
		} {
			data, err := e.NewEncoder().Bytes([]byte(text))
			if err != nil {
				t.Fatal(err)
			}
			for _, whole := range []bool{true, false} {
				got, _, err := readBack(data, whole, Options{})
				if len(got) > 0 || err == nil || whole && !strings.Contains(err.Error(), "--encoding utf-16") {
					t.Errorf("%q in %v: %s, %v", text, e, show(got), err)
				}
			}
		}
	}
}

func TestExportWithNULBytesNeedsNoFlag(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"\x00\x00\x00\x01\t\x00\x00\x00\x07\n\x00\x00\x00\x02\t\x00\x00\x00\x08\n",
		"ab\t\x00\n", "a\x00b\t1\n",
	} {
		rows, _, err := readBack([]byte(text), true, Options{})
		if err != nil || string(file(t, "tsv", rows)) != text {
			t.Errorf("%q: %s, %v", text, show(rows), err)
		}
	}
}
