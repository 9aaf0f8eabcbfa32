package rootcmd

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"io"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
)

// watching is a running watch command.
type watching struct {
	t     *testing.T
	lines *bufio.Reader
	stop  context.CancelFunc
	ended chan int
}

func (s *shell) watch(args ...string) *watching {
	ctx, cancel := context.WithCancel(s.t.Context())
	out, in := io.Pipe()
	w := &watching{t: s.t, lines: bufio.NewReader(out), stop: cancel, ended: make(chan int, 1)}
	args = append([]string{"--endpoints", s.endpoints, "watch"}, args...)
	go func() {
		w.ended <- Run(ctx, args, strings.NewReader(""), in, io.Discard)
		_ = in.Close()
	}()
	s.t.Cleanup(cancel)
	return w
}

func (w *watching) want(line string) {
	w.t.Helper()
	got, err := w.lines.ReadString('\n')
	if err != nil || got != line+"\n" {
		w.t.Fatalf("got %q, %v, want %q", got, err, line)
	}
}

func TestWatchPrintsChangesUntilInterrupted(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	first := s.put("a", "0")
	w := s.watch("--prefix", "a", "--after-version", first)
	s.put("a", "1\t2")
	s.put("b", "not watched")
	s.want(cli.ExitOK, "", "del", "a")
	w.want(`put	a	1\t2`)
	w.want("del\ta")
	w.stop()
	if code := <-w.ended; code != cli.ExitOK {
		t.Fatalf("interrupted: exit %d", code)
	}
}

// put writes a key and returns its version.
func (s *shell) put(key, value string) string {
	s.t.Helper()
	var r struct {
		Version string `json:"version"`
	}
	out := s.want(cli.ExitOK, "", "put", key, value, "-o", "json")
	if err := json.Unmarshal([]byte(out), &r); err != nil || r.Version == "" {
		s.t.Fatalf("put: %s", out)
	}
	return r.Version
}

func TestWatchResumesAfterLastPosition(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	after := "--after-version=" + s.put("k\xff", "0")
	for _, value := range []string{"1", "2", "3"} {
		version := s.put("k\xff", value)
		w := s.watch("--hex", "6bff", "-o", "json", after)
		line, err := w.lines.ReadBytes('\n')
		var r kvfile.Record
		if err != nil || json.Unmarshal(line, &r) != nil {
			t.Fatalf("%s: %v", line, err)
		}
		if *r.Value != value || cli.DecimalString(r.Version) != version || *r.KeyHex != "6bff" || r.Deleted {
			t.Fatalf("after %s: %s", after, line)
		}
		after = "--after=" + string(r.After)
		w.stop()
	}
}

// A reader may stop partway through a transaction's writes.
func TestWatchResumesMidTransaction(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	first := s.put("a", "0")
	s.want(cli.ExitOK, "put r/1 a\nput r/2 b\nput r/3 c\n", "txn")
	s.put("r/4", "d")
	after, seen := "--after-version="+first, map[string]bool{}
	for i := 0; !seen["r/4"] && i < 10; i++ {
		w := s.watch("--prefix", "r/", "-o", "json", after)
		for range 1 + i { // resume one line further each time
			line, err := w.lines.ReadBytes('\n')
			var r kvfile.Record
			if err != nil || json.Unmarshal(line, &r) != nil {
				t.Fatalf("%s: %v", line, err)
			}
			seen[*r.Key], after = true, "--after="+string(r.After)
			if *r.Key == "r/4" {
				break
			}
		}
		w.stop()
	}
	if len(seen) != 4 {
		t.Errorf("a resuming reader saw %v", seen)
	}
}

func TestWatchNeedsAKeyOrASpan(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(cli.ExitUsage, "", "watch")
	s.want(cli.ExitUsage, "", "watch", "k", "--prefix", "p")
	s.want(cli.ExitUsage, "", "watch", "k", "--progress")
	s.want(cli.ExitUsage, "", "watch", "k", "--after-version", "18000000000000000000")
	var out, errOut bytes.Buffer
	code := Run(t.Context(), []string{"--endpoints", "127.0.0.1:1", "--timeout", "300ms", "watch", "k"},
		strings.NewReader(""), &out, &errOut)
	if code != cli.ExitUnavailable {
		t.Errorf("no cluster: exit %d: %s", code, errOut.String())
	}
}

func TestWatchResumesOnlyFromAPositionOfItsCluster(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	version := s.put("k", "v")
	for args, want := range map[string]string{
		"--after " + version: "use --after-version",
		"--after-version 0":  "is 0",
		"--after 0":          "is a version",
		"--after null":       "not a position",
		"--after 0000000000000001-068b0d2f1a3c0000": "from cluster 0000000000000001",
		"--after x --after-version " + version:      "mutually exclusive",
	} {
		code, _, errOut := s.run("", append([]string{"watch", "k"}, strings.Fields(args)...)...)
		if code == cli.ExitOK || !strings.Contains(errOut, want) {
			t.Errorf("%s: exit %d: %s", args, code, errOut)
		}
	}
}
