package textfile

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestDecodeChangesOnlyTheEncoding(t *testing.T) {
	t.Parallel()
	for data, want := range map[string]string{
		"":                      "",
		"\xff\xfe":              "",
		" é\r\n":                " é\r\n",
		"\ufeffa \ufffd\x00":    "a \ufffd\x00",
		"\xff\xfea\x00\xe9\x00": "aé",
		"\xfe\xff\x00a\x00\xe9": "aé",
		"\xff\xfe=\xd8\x00\xde": "\U0001f600",
	} {
		if got, err := Decode([]byte(data)); err != nil || string(got) != want {
			t.Errorf("%q: got %q, %v; want %q", data, got, err, want)
		}
	}
}

func TestDecodeRejectsWhatItWouldChange(t *testing.T) {
	t.Parallel()
	for data, want := range map[string]string{
		"a\n\xe9":                          "line 2",
		"\ufeffa\n\xe9":                    "line 2",
		"\xff\xfea\x00\n\x00\x00\xd8b\x00": "line 2", // half of a surrogate pair
		"\xff\xfea\x00b":                   "line 1", // truncated
		"a\x00b\x00":                       "NUL",
		"\x00a\x00b":                       "NUL",
		"\xff\xfe\x00\x00a\x00\x00\x00":    "NUL",
		"\x00\x00\xfe\xff\x00\x00\x00a":    "NUL",
	} {
		_, err := Decode([]byte(data))
		if err == nil || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), "as UTF-8") {
			t.Errorf("%q: got %v, want an error with %q and the remedy", data, err, want)
		}
	}
}

func TestReadRejectsUTF16WithoutAMark(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "nodes.txt")
	if err := os.WriteFile(path, []byte("d\x00b\x00\n\x00"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Read(path); !errors.Is(err, errWide) || !strings.Contains(err.Error(), path) {
		t.Errorf("got %v", err)
	}
}
