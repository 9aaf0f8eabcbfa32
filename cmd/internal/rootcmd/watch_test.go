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
	w := s.watch("--prefix", "a", "--after", first)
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
		Version string `json:"version_string"`
	}
	out := s.want(cli.ExitOK, "", "put", key, value, "-o", "json")
	if err := json.Unmarshal([]byte(out), &r); err != nil || r.Version == "" {
		s.t.Fatalf("put: %s", out)
	}
	return r.Version
}

func TestWatchResumesAfterLastVersion(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	after := s.put("k\xff", "0")
	for _, value := range []string{"1", "2", "3"} {
		version := s.put("k\xff", value)
		w := s.watch("--hex", "6bff", "-o", "json", "--after", after)
		line, err := w.lines.ReadBytes('\n')
		var r kvfile.Record
		if err != nil || json.Unmarshal(line, &r) != nil {
			t.Fatalf("%s: %v", line, err)
		}
		if *r.Value != value || r.VersionString != version || *r.KeyHex != "6bff" || r.Deleted {
			t.Fatalf("after %s: %s", after, line)
		}
		after = r.VersionString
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
	after, seen := first, map[string]bool{}
	for i := 0; !seen["r/4"] && i < 10; i++ {
		w := s.watch("--prefix", "r/", "-o", "json", "--after", after)
		for range 1 + i { // resume one line further each time
			line, err := w.lines.ReadBytes('\n')
			var r kvfile.Record
			if err != nil || json.Unmarshal(line, &r) != nil {
				t.Fatalf("%s: %v", line, err)
			}
			seen[*r.Key], after = true, r.AfterString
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
	s.want(cli.ExitUsage, "", "watch", "k", "--after", "18000000000000000000")
	var out, errOut bytes.Buffer
	code := Run(t.Context(), []string{"--endpoints", "127.0.0.1:1", "--timeout", "300ms", "watch", "k"},
		strings.NewReader(""), &out, &errOut)
	if code != cli.ExitUnavailable {
		t.Errorf("no cluster: exit %d: %s", code, errOut.String())
	}
}

func TestWatchChecksTheClusterBeforeTheVersion(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	const future = "--after=18000000000000000000"
	s.want(cli.ExitError, "", "watch", "k", future, "--cluster", "0000000000000001")
	s.want(cli.ExitUsage, "", "watch", "k", future, "--cluster", "00000000c1e47e57")
}
