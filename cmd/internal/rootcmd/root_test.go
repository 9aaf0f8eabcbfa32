package rootcmd

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testport"
)

// shell runs command lines against an in-memory cluster.
type shell struct {
	t         *testing.T
	endpoints string
}

// stallPuts makes the cluster ignore every put of the key k050 and serve all other requests. It
// calls stalled once it has received the puts for k000 through k050. At that point the first
// unacknowledged write is known to have been sent, so its outcome is unknown.
func stallPuts(cluster *clienttest.Server, stalled func()) {
	last := string(kv.UserKey(nil, []byte("k050")))
	var mu sync.Mutex
	seen := map[string]bool{}
	cluster.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb != kv.VerbPut || string(r.Key) > last {
			return clienttest.Serve
		}
		mu.Lock()
		defer mu.Unlock()
		if seen[string(r.Key)] = true; len(seen) == 51 {
			stalled()
		}
		if string(r.Key) == last {
			return clienttest.Ignore
		}
		return clienttest.Serve
	})
}

func newShell(t *testing.T) (*shell, *clienttest.Server) {
	s := clienttest.Start(t, 3)
	return &shell{t, strings.Join(s.Endpoints(), ",")}, s
}

// run runs a command line with the given stdin.
func (s *shell) run(in string, args ...string) (code int, out, errOut string) {
	return s.runContext(s.t.Context(), in, args...)
}

func (s *shell) runContext(
	ctx context.Context, in string, args ...string,
) (code int, out, errOut string) {
	var o, e bytes.Buffer
	args = append([]string{"--endpoints", s.endpoints}, args...)
	code = Run(ctx, args, strings.NewReader(in), &o, &e)
	return code, o.String(), e.String()
}

// want runs a command line, checks its exit code, and returns its stdout.
func (s *shell) want(code int, in string, args ...string) string {
	s.t.Helper()
	got, out, errOut := s.run(in, args...)
	if got != code {
		s.t.Fatalf("flotilla %q: exit %d, want %d\n%s%s", args, got, code, out, errOut)
	}
	return out
}

func TestKeysAndTheirExitCodes(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(cli.ExitOK, "", "kv", "put", "hello", "world")
	if out := s.want(cli.ExitOK, "", "kv", "get", "hello"); out != "world\n" {
		t.Errorf("get: %q", out)
	}
	s.want(cli.ExitOK, "from\x00stdin", "kv", "put", "raw", "-")
	if out := s.want(cli.ExitOK, "", "kv", "get", "raw", "--raw"); out != "from\x00stdin" {
		t.Errorf("get --raw: %q", out)
	}
	s.want(cli.ExitNotFound, "", "kv", "get", "none")
	s.want(cli.ExitConflict, "", "kv", "cas", "hello", "x", "--if-absent")
	s.want(cli.ExitOK, "", "kv", "cas", "hello", "you", "--if-value", "world")
	s.want(cli.ExitOK, "", "kv", "cas", "hello", "--delete", "--if-exists")
	s.want(cli.ExitNotFound, "", "kv", "get", "hello")
	s.want(cli.ExitUsage, "", "kv", "cas", "hello", "x")
	s.want(cli.ExitUsage, "", "kv", "put", "hello")
	s.want(cli.ExitUsage, "", "kv", "get", "a", "--nonsense")
	s.want(cli.ExitUsage, "", "kv", "get", "a", "-o", "xml")
	s.want(cli.ExitUsage, "", "kv", "put", "", "empty")
	s.want(cli.ExitUsage, "", "kv", "scan", "--limit", "-1")
	out := s.want(cli.ExitOK, "", "kv", "get", "raw", "-o", "json")
	if !strings.HasPrefix(out, `{"key":"raw","value":"from\u0000stdin","version":`) {
		t.Errorf("get -o json: %q", out)
	}
}

func TestScanAndDeleteSpans(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	for _, k := range []string{"a", "user/1", "user/2", "user/3", "z"} {
		s.want(cli.ExitOK, "", "kv", "put", k, "v\t"+k)
	}
	cluster.Split("user/2")
	if out := s.want(cli.ExitOK, "", "kv", "scan", "user/"); out !=
		"user/1\tv\\tuser/1\nuser/2\tv\\tuser/2\nuser/3\tv\\tuser/3\n" {
		t.Errorf("scan: %q", out)
	}
	if out := s.want(cli.ExitOK, "", "kv", "scan", "--reverse", "--limit", "2", "--keys-only"); out !=
		"z\nuser/3\n" {
		t.Errorf("scan --reverse: %q", out)
	}
	for args, want := range map[string]string{
		"--delimiter /": "a\tv\\ta\nuser/\nz\tv\\tz\n",
		"--delimiter / --keys-only --start-after user/":        "z\n",
		"--delimiter / --keys-only --reverse --limit 2":        "z\nuser/\n",
		"user/ --delimiter / --keys-only --start-after user/1": "user/2\nuser/3\n",
		"75 --hex --delimiter 2f":                              "757365722f\n",
		"u --delimiter / -o json":                              `{"key":"user/","key_hex":"757365722f","is_prefix":true}` + "\n",
	} {
		if out := s.want(cli.ExitOK, "", strings.Fields("kv scan "+args)...); out != want {
			t.Errorf("scan %s: %q, want %q", args, out, want)
		}
	}
	script := "put b/1 v\ndel user/1 user/2 user/3\nscan --delimiter / --keys-only\nput user/3 v\ndel b/1\n"
	if out := s.want(cli.ExitOK, script, "txn"); out != "a\nb/\nz\n" {
		t.Errorf("a listing in a transaction: %q", out)
	}
	s.want(cli.ExitUsage, "", "kv", "scan", "--delimiter", "")
	s.want(cli.ExitUsage, "", "kv", "del")
	s.want(cli.ExitOK, "", "kv", "del", "--prefix", "user/")
	if out := s.want(cli.ExitOK, "", "kv", "scan", "--keys-only"); out != "a\nz\n" {
		t.Errorf("after del --prefix: %q", out)
	}
	if out := s.want(cli.ExitOK, "", "kv", "del", "--all", "-o", "json"); out != "{\"deleted\":2}\n" {
		t.Errorf("del --all: %q", out)
	}
}

func TestTheTimeoutLimitsEachPageOfADeletion(t *testing.T) {
	t.Parallel()
	const pages, pageKeys, delay = 40, 100, 100 * time.Millisecond
	s, cluster := newShell(t)
	var rows strings.Builder
	for i := range pages * pageKeys {
		fmt.Fprintf(&rows, "k%d\tv\n", i)
	}
	s.want(cli.ExitOK, rows.String(), "kv", "import", "-")
	cluster.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb == kv.VerbDeleteRange {
			//lint:allow sleep it stands for a slow disk
			time.Sleep(delay)
		}
		return clienttest.Serve
	})
	out := s.want(cli.ExitOK, "", "kv", "del", "--all", "-o", "json", "--timeout", fmt.Sprint(pages*delay*3/4))
	if want := fmt.Sprintf("{\"deleted\":%d}\n", pages*pageKeys); out != want {
		t.Errorf("got %q, want %q", out, want)
	}
}

func TestImportExportRoundTrip(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 2))
	random := func(n int) []byte {
		b := make([]byte, rng.IntN(n))
		for i := range b {
			b[i] = "\t\n\\\r\x00aé\xff\"<"[rng.IntN(11)]
		}
		return b
	}
	s, cluster := newShell(t)
	cluster.Split("0150")
	cluster.Split("0333")
	var lines strings.Builder
	for n := range 500 {
		row := kvfile.Record{}
		row.Key, row.KeyB64 = cli.TextOrBase64(append(fmt.Appendf(nil, "%04d", n), random(20)...))
		row.Value, row.ValueB64 = cli.TextOrBase64(random(60))
		if err := (&cli.App{Stdout: &lines}).PrintJSON(row); err != nil {
			t.Fatal(err)
		}
	}
	s.want(cli.ExitOK, lines.String(), "kv", "import", "--format", "jsonl")
	first := s.want(cli.ExitOK, "", "kv", "export")
	if recordLines(first) != lines.String() {
		t.Fatal("jsonl: export differs from what was imported")
	}
	tsv := s.want(cli.ExitOK, "", "kv", "export", "--format", "tsv")
	other, _ := newShell(t)
	other.want(cli.ExitOK, tsv, "kv", "import", "-")
	if again := other.want(cli.ExitOK, "", "kv", "export", "--format", "tsv"); again != tsv {
		t.Error("tsv: export differs from what was imported")
	}
	if again := other.want(cli.ExitOK, "", "kv", "export", "--format", "jsonl"); again != first {
		t.Error("the formats yield different data")
	}
}

func TestImportReportsMalformedLine(t *testing.T) {
	t.Parallel()
	for _, x := range []struct{ name, format, line, why string }{
		{"tab", "tsv", "no tab here", "no tab between key and value"},
		{"tabs", "tsv", "a\tb\tc", "more than one tab"},
		{"escape", "tsv", `a\x` + "\tb", `unknown escape \x`},
		{"backslash", "tsv", "a\tb\\", "a lone backslash"},
		{"key", "tsv", "\tb", "the key is empty"},
		{"json", "jsonl", "{", "not a JSON object"},
		{"field", "jsonl", `{"key":"a","vlaue":"b"}`, "vlaue"},
		{"both", "jsonl", `{"key":"a","key_b64":"YQ==","value":""}`, "both key and key_b64"},
		{"none", "jsonl", `{"key":"a"}`, "no value and no value_b64"},
		{"base64", "jsonl", `{"key":"a","value_b64":"?"}`, "value_b64"},
		{"surrogate", "jsonl", `{"key":"a","value":"\ud800"}`, "broken"},
		{"surrogate beside U+FFFD", "jsonl", `{"key":"\ufffd","value":"\ud800"}`, "broken"},
		{"bytes", "jsonl", "{\"key\":\"a\",\"value\":\"\xff\"}", "not valid UTF-8"},
	} {
		t.Run(x.name, func(t *testing.T) {
			t.Parallel()
			s, _ := newShell(t)
			good := "k1\tv\nk2\tv\n"
			if x.format == "jsonl" {
				good = `{"key":"k1","value":"v"}` + "\n" + `{"key":"k2","value":"v"}` + "\n"
			}
			code, _, errOut := s.run(good+x.line+"\n"+good, "kv", "import", "--format", x.format)
			if code != cli.ExitError || !strings.Contains(errOut, "line 3 is malformed: ") ||
				!strings.Contains(errOut, x.why) || !strings.Contains(errOut, "nothing was imported") {
				t.Errorf("exit %d: %s", code, errOut)
			}
			if out := s.want(cli.ExitOK, "", "kv", "scan", "--keys-only"); out != "" {
				t.Errorf("written: %q", out)
			}
			// If the malformed line comes after the prefix used for format detection, all earlier
			// lines are written.
			last := strings.LastIndex(good, "v")
			long := good[:last] + strings.Repeat("v", 2*kvfile.HeadBytes) + good[last:]
			code, _, errOut = s.run(long+x.line+"\n"+good, "kv", "import", "--format", x.format)
			if code != cli.ExitError || !strings.Contains(errOut, "line 3 is malformed: ") ||
				!strings.Contains(errOut, x.why) || !strings.Contains(errOut, "imported 2 records") ||
				!strings.Contains(errOut, "continue with --skip-lines 2") {
				t.Errorf("exit %d: %s", code, errOut)
			}
			if out := s.want(cli.ExitOK, "", "kv", "scan", "--keys-only"); out != "k1\nk2\n" {
				t.Errorf("written: %q", out)
			}
		})
	}
}

func TestFailedImportResumes(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	stallPuts(cluster, func() {})
	var lines strings.Builder
	for n := range 200 {
		fmt.Fprintf(&lines, "k%03d\t%d\n", n, n)
	}
	code, _, errOut := s.run(lines.String(), "kv", "import", "--window", "8", "--timeout", "10s")
	var skip int
	_, hint, _ := strings.Cut(errOut, "--skip-lines ")
	if _, err := fmt.Sscan(hint, &skip); err != nil || code != cli.ExitUnknown {
		t.Fatalf("exit %d: %s", code, errOut)
	}
	cluster.Fates(nil)
	s.want(cli.ExitOK, lines.String(), "kv", "import", "--skip-lines", fmt.Sprint(skip))
	if out := s.want(cli.ExitOK, "", "kv", "scan"); out != lines.String() {
		t.Errorf("the keys differ after resuming at %d", skip)
	}
}

func TestImportLastLineWins(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	var lines strings.Builder
	for n := range 300 {
		fmt.Fprintf(&lines, "k%d\t%d\n", n%3, n)
	}
	s.want(cli.ExitOK, lines.String(), "kv", "import")
	if out := s.want(cli.ExitOK, "", "kv", "scan"); out != "k0\t297\nk1\t298\nk2\t299\n" {
		t.Errorf("export: %q", out)
	}
}

func TestStatusHealthNodesAndRanges(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	s.want(cli.ExitOK, "", "ranges", "split", "--at", "m")
	out := s.want(cli.ExitOK, "", "ranges", "ls")
	for _, want := range []string{"RANGE", "r2", "r3", `"m"`, "∞", "n1* n2 n3"} {
		if !strings.Contains(out, want) {
			t.Errorf("ranges ls lacks %q:\n%s", want, out)
		}
	}
	if out = s.want(cli.ExitOK, "", "ranges", "ls", "-o", "json"); strings.Count(out, "\n") != 3 ||
		!strings.Contains(out, `"id":3,"start":"\"m\"","end":"∞","generation":2,"leader":1`) {
		t.Errorf("ranges ls -o json:\n%s", out)
	}
	if out = s.want(cli.ExitOK, "", "health"); !strings.HasPrefix(out, "healthy  3 of 3 nodes live") {
		t.Errorf("health: %s", out)
	}
	s.want(cli.ExitOK, "", "nodes", "ls")
	cluster.Stop(3)
	s.want(cli.ExitUnhealthy, "", "health")
	if out = s.want(cli.ExitOK, "", "status"); !strings.Contains(out, "degraded  2 of 3 nodes live") ||
		!strings.Contains(out, "next      start n3") {
		t.Errorf("status: %s", out)
	}
}

func TestUnreachableClusterNamesEndpointsAndRemedy(t *testing.T) {
	t.Parallel()
	dead := testport.Draw(t, 1)[0]
	s := &shell{t, dead}
	code, out, errOut := s.run("", "--timeout", "3s", "kv", "get", "k")
	if code != cli.ExitUnavailable || out != "" || strings.Count(errOut, "\n") != 1 ||
		!strings.Contains(errOut, dead+" (connection refused)") ||
		!strings.Contains(errOut, "scripts/cluster up") {
		t.Errorf("exit %d, %q: %s", code, out, errOut)
	}
}

func TestEndpointsComeFromFlagThenEnvironmentThenProfile(t *testing.T) {
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, ".cluster"), 0o755); err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(dir, ".cluster", "endpoints")
	if err := os.WriteFile(file, []byte("p:1,p:2\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	deep := filepath.Join(dir, "a", "b")
	if err := os.MkdirAll(deep, 0o755); err != nil {
		t.Fatal(err)
	}
	t.Chdir(deep)
	seen := func(args ...string) string {
		a := &cli.App{}
		root := Command(a)
		root.SetArgs(append(args, "version"))
		root.SetOut(&bytes.Buffer{})
		a.Stdout = &bytes.Buffer{}
		if err := root.Execute(); err != nil {
			t.Fatal(err)
		}
		list, _, err := a.EndpointList()
		if err != nil {
			t.Fatal(err)
		}
		return strings.Join(list, " ")
	}
	if got := seen(); got != "p:1 p:2" {
		t.Errorf("profile: %q", got)
	}
	t.Setenv("FLOTILLA_ENDPOINTS", "e:1")
	if got := seen(); got != "e:1" {
		t.Errorf("environment: %q", got)
	}
	if got := seen("--endpoints", "f:1"); got != "f:1" {
		t.Errorf("flag: %q", got)
	}
}
