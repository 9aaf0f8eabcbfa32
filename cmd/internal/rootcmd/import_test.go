package rootcmd

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestSignalInterruptsBlockedImport(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	in, producer := io.Pipe()
	defer producer.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	var errOut strings.Builder
	ended := make(chan int)
	go func() {
		ended <- Run(ctx, []string{"--endpoints", s.endpoints, "kv", "import"}, in, io.Discard, &errOut)
	}()
	if _, err := io.WriteString(producer, "a"); err != nil { // the import is reading, but has no complete line
		t.Fatal(err)
	}
	interrupt()
	if code := <-ended; code != cli.ExitError || !strings.Contains(errOut.String(), "interrupted") {
		t.Errorf("exit %d: %s", code, errOut.String())
	}
}

// The process writing to the pipe may wait for its lines to be imported, so the import must start
// before it has read kvfile.HeadBytes bytes.
func TestAnImportWritesWhileItsProducerPauses(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	in, producer := io.Pipe()
	ended := make(chan int)
	go func() {
		ended <- Run(t.Context(), []string{"--endpoints", s.endpoints, "kv", "import"}, in, io.Discard,
			io.Discard)
	}()
	for _, key := range []string{"a", "b"} {
		if _, err := io.WriteString(producer, key+"\tv\n"); err != nil {
			t.Fatal(err)
		}
		wait.For(t, "key "+key+" to be imported", func() bool {
			code, _, _ := s.run("", "get", key)
			if code != cli.ExitOK && code != cli.ExitNotFound {
				t.Fatalf("get: exit %d", code)
			}
			return code == cli.ExitOK
		})
	}
	_ = producer.Close()
	if code := <-ended; code != cli.ExitOK {
		t.Errorf("exit %d", code)
	}
}

// With --format tsv, carriage returns are removed only with --exact=false.
func TestExplicitFormatKeepsCarriageReturns(t *testing.T) {
	t.Parallel()
	for name, file := range map[string]string{
		"text":               "b\t1\r\na\t2\r\n",
		"one line":           "a\t1\r\n",
		"mixed line endings": "b\t1\r\na\t2\n",
		"late in the file":   strings.Repeat("k\tword\n", kvfile.HeadBytes/4) + "a\t1\r\n",
		"long file":          strings.Repeat("k\tword\r\n", kvfile.HeadBytes/4),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			code, got, errOut := dry(t, file, "--format", "tsv")
			if returns := strings.Count(file, "\r"); code != cli.ExitOK || strings.Count(got, "\r") != returns ||
				!strings.Contains(errOut, "carriage return") || !strings.Contains(errOut, "--exact=false") {
				t.Errorf("exit %d: %.60q\n%s", code, got, errOut)
			}
			code, got, errOut = dry(t, file, "--format", "tsv", "--exact=false")
			if code != cli.ExitOK || strings.Contains(got, "\r") {
				t.Errorf("--exact=false: exit %d: %.60q\n%s", code, got, errOut)
			}
		})
	}
}

func TestATSVExportEscapesOnlyItsSeparators(t *testing.T) {
	t.Parallel()
	for _, value := range []string{"zo\xeb", `"a ""b"""`, "1\r", "{}", "\ufeff", "a\tb\\"} {
		s, _ := newShell(t)
		s.want(cli.ExitOK, "", "kv", "put", "user/1", value)
		escaped := strings.NewReplacer("\t", `\t`, "\\", `\\`).Replace(value)
		out := s.want(cli.ExitOK, "", "kv", "export", "--format", "tsv")
		if want := "user/1\t" + escaped + "\n"; recordLines(out) != want {
			t.Errorf("export: %q, want %q", out, want)
		}
		s.want(cli.ExitOK, out, "kv", "import", "--format", "tsv")
		if got := s.want(cli.ExitOK, "", "kv", "get", "--raw", "user/1"); got != value {
			t.Errorf("import: %q, want %q", got, value)
		}
	}
}

func TestDryRunDistinguishesTabFromBackslash(t *testing.T) {
	t.Parallel()
	var out, stderr strings.Builder
	for format, want := range map[string]string{
		"tsv": "a\tC:␉emp\nb\tD:␊ew\n", "csv": "a\tC:\\temp\nb\tD:\\new\n",
	} {
		out.Reset()
		code := Run(t.Context(), []string{"kv", "import", "--dry-run", "--format", format},
			strings.NewReader("a\tC:\\temp\nb\tD:\\new\n"), &out, &stderr)
		if code != cli.ExitOK || out.String() != want {
			t.Errorf("exit %d: %q, want %q\n%s", code, out.String(), want, stderr.String())
		}
	}
}

// An oversized record would fail again, so the advice skips it.
func TestImportResumesAfterOversizedValue(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	var in bytes.Buffer
	fmt.Fprintf(&in, "c,1\nb,\"2\n%s\"\na,3\n", strings.Repeat("v", kv.MaxFrameBytes))
	code, _, errOut := s.run(in.String(), "kv", "import", "--window", "1")
	_, hint, ok := strings.Cut(strings.TrimSpace(errOut), "skip that record with ")
	if code != cli.ExitError || !ok {
		t.Fatalf("exit %d: %s", code, errOut)
	}
	flags := strings.Fields(strings.ReplaceAll(hint, "'", ""))
	s.want(cli.ExitOK, in.String(), append([]string{"kv", "import"}, flags...)...)
	if got := s.want(cli.ExitOK, "", "kv", "scan"); got != "a\t3\nc\t1\n" {
		t.Errorf("after %q: %q", hint, got)
	}
}
