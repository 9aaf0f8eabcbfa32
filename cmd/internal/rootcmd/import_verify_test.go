package rootcmd

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testport"
)

const accounts = "acct/ada\t1000\nacct/grace\t25000\nacct/zoe\t{7}\n"

func exportAccounts(t *testing.T, args ...string) string {
	t.Helper()
	s, _ := newShell(t)
	s.want(cli.ExitOK, accounts, "kv", "import")
	return s.want(cli.ExitOK, "", append([]string{"kv", "export"}, args...)...)
}

func tempFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestAnExportIsRefusedWhereverItIsCut(t *testing.T) {
	t.Parallel()
	const want = "acct/ada=1000|acct/grace=25000|acct/zoe={7}"
	for _, format := range []string{"tsv", "jsonl"} {
		all := exportAccounts(t, "--format", format)
		for _, args := range [][]string{nil, {"--format", format}} {
			for n := range len(all) - 1 { // the trailer is complete without its newline
				if code, got, errOut := dry(t, all[:n], args...); code != cli.ExitError || got != "" {
					t.Errorf("%q %q: exit %d: %q\n%s", all[:n], args, code, got, errOut)
				}
			}
			if code, got, errOut := dry(t, all, args...); code != cli.ExitOK || got != want {
				t.Errorf("%s: exit %d: %q\n%s", format, code, got, errOut)
			}
		}
		if code, got, errOut := dry(t, all+all); code != cli.ExitOK || got != want+"|"+want {
			t.Errorf("%s, twice: exit %d: %q\n%s", format, code, got, errOut)
		}
		cut := all[:strings.Index(all, "25000")+2]
		if code, got, _ := dry(t, cut, "--no-verify"); code != cli.ExitOK || got != "acct/ada=1000" {
			t.Errorf("%s, --no-verify: exit %d: %q", format, code, got)
		}
		edited := strings.Replace(all, "25000", "25001", 1)
		if code, got, errOut := dry(t, edited); code != cli.ExitError || got != "" ||
			!strings.Contains(errOut, "does not match its checksum") {
			t.Errorf("%s, edited: exit %d: %q\n%s", format, code, got, errOut)
		}
	}
}

func TestAKeyThatLooksLikeATrailerIsARecord(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	f := kvfile.FramingFor("tsv")
	const trailer = "# flotilla export end records="
	for _, key := range []string{f.Header, f.Failure, trailer} {
		s.want(cli.ExitOK, "", "kv", "put", key, "")
	}
	want := f.Header + "=|" + trailer + "=|" + f.Failure + "="
	all := s.want(cli.ExitOK, "", "kv", "export", "--format", "tsv")
	for _, file := range []string{all, recordLines(all)} {
		if code, got, errOut := dry(t, file); code != cli.ExitOK || got != want {
			t.Errorf("%q: exit %d: %q\n%s", file, code, got, errOut)
		}
	}
}

func TestAPlainExportCutWithinALineIsNeverImportedSilently(t *testing.T) {
	t.Parallel()
	for _, format := range []string{"tsv", "jsonl"} {
		all := recordLines(exportAccounts(t, "--format", format))
		for _, args := range [][]string{nil, {"--format", format}} {
			for n := 1; n <= len(all); n++ {
				code, _, errOut := dry(t, all[:n], args...)
				whole := all[n-1] == '\n' || format == "jsonl" && all[n] == '\n'
				if (code == cli.ExitOK) != whole {
					t.Errorf("%q %q: exit %d: %s", all[:n], args, code, errOut)
				}
			}
		}
	}
}

func TestALongTruncatedExportIsRefused(t *testing.T) {
	t.Parallel()
	for name, cut := range map[string]string{
		"in a value": longLines() + "b\t25",
		"in a key":   longLines() + "b",
		"checksum":   kvfile.FramingFor("tsv").Header + "\n" + longLines(),
	} {
		code, got, errOut := dry(t, "", tempFile(t, cut))
		if code != cli.ExitError || got != "" || !strings.Contains(errOut, "truncated") ||
			!strings.Contains(errOut, "nothing was imported") {
			t.Errorf("%s, from a file: exit %d: %d bytes\n%s", name, code, len(got), errOut)
		}
		code, got, errOut = dry(t, cut)
		if code != cli.ExitError || strings.Contains(got, "b=") || !strings.Contains(errOut, "truncated") {
			t.Errorf("%s, from a pipe: exit %d: %d bytes\n%s", name, code, len(got), errOut)
		}
	}
}

func TestATruncatedRecordFromAPipeIsNotWritten(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	cut := "a\t" + strings.Repeat("v", 2*kvfile.HeadBytes) + "\nb\t25"
	code, _, errOut := s.run(cut, "kv", "import")
	if code != cli.ExitError || !strings.Contains(errOut, "1 record already written") {
		t.Errorf("exit %d: %s", code, errOut)
	}
	s.want(cli.ExitNotFound, "", "kv", "get", "b")
}

func TestOtherFilesNeedNoFinalNewline(t *testing.T) {
	t.Parallel()
	for name, x := range map[string]struct {
		file string
		args []string
	}{
		"unsorted keys":    {file: "c\t1\n" + longLines() + "b\t2"},
		"csv":              {file: strings.ReplaceAll(longLines(), "\t", ",") + "b,2"},
		"a header":         {file: "A\tB\na\t1\nb\t2", args: []string{"--header"}},
		"a mark":           {file: "\ufeff" + longLines() + "b\t2"},
		"--no-verify":      {file: longLines() + "b\t2", args: []string{"--no-verify"}},
		"json from Python": {file: `{"key": "c", "value": "1"}` + "\n" + `{"key": "b", "value": "2"}`},
	} {
		code, got, errOut := dry(t, x.file, x.args...)
		if code != cli.ExitOK || !strings.HasSuffix(got, "b=2") || strings.Contains(errOut, "truncated") {
			t.Errorf("%s: exit %d: %s", name, code, errOut)
		}
	}
}

func TestTheOutputOfAFailedExportIsRefused(t *testing.T) {
	t.Parallel()
	for _, format := range []string{"tsv", "jsonl"} {
		t.Run(format, func(t *testing.T) {
			t.Parallel()
			s, cluster := newShell(t)
			s.want(cli.ExitOK, accounts, "kv", "import")
			cluster.Split("acct/z")
			cluster.Fates(func(_ int, r *kv.Request) clienttest.Fate {
				if r.Verb == kv.VerbScan && bytes.Contains(r.Key, []byte("acct/z")) {
					return clienttest.Refuse
				}
				return clienttest.Serve
			})
			out := s.want(cli.ExitUnavailable, "", "kv", "export", "--format", format)
			code, got, errOut := dry(t, out)
			if code != cli.ExitError || got != "" || !strings.Contains(errOut, "the export failed") {
				t.Errorf("%q: exit %d: %s", out, code, errOut)
			}
		})
	}
}

func TestAnExportThatReachesNoNodeIsRefused(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	cluster.Fates(func(int, *kv.Request) clienttest.Fate { return clienttest.Refuse })
	closed := testport.Draw(t, 1)[0]
	for _, args := range [][]string{nil, {"--endpoints", closed, "--timeout", "200ms"}} {
		out := s.want(cli.ExitUnavailable, "", append([]string{"kv", "export"}, args...)...)
		if code, _, errOut := dry(t, out); code != cli.ExitError {
			t.Errorf("%q: %q imports with exit code %d: %s", args, out, code, errOut)
		}
	}
}

func TestAnErrorInTheFirstLineNamesItsCause(t *testing.T) {
	t.Parallel()
	const record = `{"key":"b","value":"2"}` + "\n"
	for name, x := range map[string]struct {
		file, cause string
		args        []string
	}{
		"unterminated quote":            {file: "a,\"1\n", cause: "closing quote is missing"},
		"unterminated quote, more rows": {file: "a;\"1\nb;2\nc;3\n", cause: "closing quote is missing"},
		"unterminated quote, many rows": {file: "a;\"1\n" + strings.Repeat("b;2\n", kvfile.HeadBytes), cause: "closing quote"},
		"text after quotes":             {file: "a,\"1\"x\n", cause: "text follows a closing quote"},
		"a long key":                    {file: strings.Repeat("k", 70_000) + ",1\n", cause: "70000 bytes"},
		"damaged JSON":                  {file: record[1:] + record, cause: "not a JSON object"},
		"title above JSON":              {file: "users\n" + record, cause: "not a JSON object"},
		"JSON as tsv":                   {record, "seems to be jsonl", []string{"--format", "tsv"}},
		"csv as tsv":                    {"a,1\n", "seems to be csv with commas", []string{"--format", "tsv"}},
		"tsv as JSON":                   {"a\t1\n", "seems to be tsv", []string{"--format", "jsonl"}},
		"gzip as tsv":                   {"\x1f\x8b\x08\x00\n", "compressed", []string{"--format", "tsv"}},
		"an etcd snapshot":              {file: strings.Repeat("\x00", 16) + "\xed\xda\x0c\xed", cause: "etcd import"},
	} {
		code, _, errOut := dry(t, x.file, x.args...)
		if code != cli.ExitError || !strings.Contains(errOut, x.cause) {
			t.Errorf("%s: exit %d: %s", name, code, errOut)
		}
	}
	code, got, errOut := dry(t, "{user}:2,b\n{user}:1,a\n")
	if code != cli.ExitOK || got != "{user}:2=b|{user}:1=a" {
		t.Errorf("keys that begin with a brace: exit %d: %q\n%s", code, got, errOut)
	}
}
