package rootcmd

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/test/testport"
)

// isolate hides the developer's contexts and the checkout, and returns the configuration directory.
func isolate(t *testing.T) string {
	dir := t.TempDir()
	t.Chdir(dir)
	t.Setenv("XDG_CONFIG_HOME", dir)
	for _, name := range []string{"ENDPOINTS", "CONTEXT", "CERTS", "USER", "TOKEN"} {
		t.Setenv("FLOTILLA_"+name, "") // restores it later
		_ = os.Unsetenv("FLOTILLA_" + name)
	}
	return filepath.Join(dir, "flotilla")
}

// bare runs a command line without --endpoints, and returns its exit code and all its output.
func bare(t *testing.T, line string) (int, string) {
	var out bytes.Buffer
	code := Run(t.Context(), strings.Split(line, " "), strings.NewReader(""), &out, &out)
	return code, out.String()
}

func TestContexts(t *testing.T) {
	dir := isolate(t)
	s, _ := newShell(t)
	secret := strings.Repeat("A", 54)
	want := func(code int, line, words string) {
		t.Helper()
		got, out := bare(t, line)
		if got != code || !strings.Contains(out, words) || strings.Contains(out, secret) {
			t.Fatalf("%s: exit %d, want %d and %q:\n%s", line, got, code, words, out)
		}
	}
	want(0, "context add dev --endpoints "+s.endpoints, "the current context is dev")
	want(0, "status", `from the current context "dev"`)
	want(cli.ExitUsage, "context add x --endpoints db1", "host:port")
	t.Setenv("FLOTILLA_TOKEN", "flotilla-user-"+secret)
	want(0, "context add prod --endpoints "+s.endpoints, "credentials: token")
	_ = os.Unsetenv("FLOTILLA_TOKEN")
	want(0, "context ls -o json", `"has_token":true`)
	want(0, "__complete --context p", "prod\n")
	want(0, "context use prod", "OK")
	// These nodes have no TLS, so the command would fail if it used the token.
	want(0, "put k v --endpoints "+s.endpoints, "OK")
	file := filepath.Join(dir, "contexts", "prod.json")
	if info, err := os.Stat(file); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info, err)
	}
	if err := os.WriteFile(file, []byte(`{"token": "`+secret), 0o600); err != nil {
		t.Fatal(err)
	}
	want(1, "context add prod --force --endpoints "+s.endpoints, "prod.json is damaged")
	want(1, "get k", "prod.json is damaged")
	want(0, "get k --context dev", "v\n")
	want(0, "context rm prod", "no context is current")
	want(cli.ExitNotFound, "context use prod", "no such context")

	var added atomic.Int32
	var adding sync.WaitGroup
	for range 8 {
		adding.Go(func() {
			if code, _ := bare(t, "context add same --endpoints "+s.endpoints); code == 0 {
				added.Add(1)
			}
		})
	}
	if adding.Wait(); added.Load() != 1 {
		t.Errorf("%d concurrent commands created the same context", added.Load())
	}
}

func TestMessagesOutsideACheckoutDoNotNeedOne(t *testing.T) {
	isolate(t)
	checkout := regexp.MustCompile(`scripts/|make (cluster|build|dist|test)`)
	code, out := bare(t, "status --timeout 50ms --endpoints "+testport.Draw(t, 1)[0])
	if code != cli.ExitUnavailable || checkout.MatchString(out) || !strings.Contains(out, "from --endpoints") {
		t.Errorf("exit %d: %s", code, out)
	}
	var visit func(cmd *cobra.Command)
	visit = func(cmd *cobra.Command) {
		if checkout.MatchString(cmd.Long + cmd.Example + cmd.UsageString()) {
			t.Errorf("the help of %s needs a checkout", cmd.CommandPath())
		}
		for _, sub := range cmd.Commands() {
			visit(sub)
		}
	}
	visit(Command(&cli.App{}))
}

func TestAdd(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	got := s.want(0, "", "kv", "add", "n") + s.want(0, "", "add", "n", "-15", "--timeout", "5s") +
		s.want(0, "", "add", "-1", "4") + s.want(0, "", "get", "--", "-1")
	if got != "1\n-14\n4\n4\n" {
		t.Errorf("sums: %q", got)
	}
	s.want(cli.ExitUsage, "", "add", "n", "1.5")
	s.want(0, "", "put", "text", "x")
	s.want(cli.ExitConflict, "", "add", "text")
}

func TestAddAndShellTransactionsSetATTL(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	expiry := func(output string) string {
		t.Helper()
		found := regexp.MustCompile(`"expires":"[^"]+"`).FindString(output)
		if found == "" {
			t.Fatalf("no expiry: %s", output)
		}
		return found
	}
	s.want(cli.ExitUsage, "", "add", "n", "--ttl", "0")
	s.want(0, "", "add", "n", "-2", "--ttl", "1h")
	first := expiry(s.want(0, "", "get", "n", "-o", "json"))
	s.want(0, "", "add", "n", "--ttl", "2h")
	if second := expiry(s.want(0, "", "get", "n", "-o", "json")); second != first {
		t.Errorf("the second addition changed %s to %s", first, second)
	}
	s.want(cli.ExitUsage, "begin\nput a 1 --ttl soon\ncommit", "shell")
	s.want(0, "begin\nput a 1 --ttl 1h\ncommit", "shell")
	first = expiry(s.want(0, "begin\nget a -o json\nrollback", "shell"))

	s.want(cli.ExitUsage, "", "put", "a", "2", "--keep-ttl", "--ttl", "1h")
	s.want(0, "", "put", "a", "2", "--keep-ttl")
	s.want(0, "", "cas", "a", "3", "--if-value", "2", "--keep-ttl")
	s.want(0, "put a 4 --keep-ttl", "txn")
	if kept := expiry(s.want(0, "", "get", "a", "-o", "json")); kept != first {
		t.Errorf("--keep-ttl changed %s to %s", first, kept)
	}
	s.want(cli.ExitUsage, "", "kv", "expire", "a", "-1")
	s.want(cli.ExitNotFound, "", "kv", "expire", "missing", "1h")
	s.want(0, "", "kv", "expire", "a", "2h")
	if later := expiry(s.want(0, "", "get", "a", "-o", "json")); later <= first {
		t.Errorf("kv expire changed %s to %s", first, later)
	}
	s.want(0, "", "kv", "expire", "a", "never")
	out := s.want(0, "", "get", "a", "-o", "json")
	if strings.Contains(out, "expires") || !strings.Contains(out, `"4"`) {
		t.Errorf("after removing the TTL: %s", out)
	}
}

func TestShellScripts(t *testing.T) {
	t.Parallel()
	for _, x := range []struct {
		script, out, left string
		code              int
	}{
		{"# c\r\nput 'a b' 1\r\nflotilla kv scan --prefix=\"a \"\nexit\nput z 1", "a b\t1\n", "a b\n", 0},
		{"BEGIN;\nget a\nput a 1\nput b 2\ndel b\nscan\nkv get a\ncommit", "a\t1\n1\n", "a\n", 0},
		{"begin\nput a 1\nrollback\nput b 1", "", "b\n", 0},
		{"begin\nput a 1", "", "", cli.ExitError},
		{"begin\nput a 1\nadd n\ncommit", "", "a\nn\n", 0},
		{"begin\nput a 1\nexpire a 1h\ncommit", "", "", cli.ExitUsage},
		{"get a\nput a 1", "", "", cli.ExitNotFound},
		{"put a -\nput b 1", "", "", cli.ExitError},
		{"put a 1 --context other", "", "", cli.ExitUsage},
	} {
		s, _ := newShell(t)
		out := s.want(x.code, x.script, "shell")
		if left := s.want(0, "", "scan", "--keys-only"); out != x.out || left != x.left {
			t.Errorf("%q printed %q and left %q", x.script, out, left)
		}
	}
}

func TestShellReportsAConflictWithoutReplaying(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(0, "", "put", "a", "1")
	in, typed := io.Pipe()
	printed, out := io.Pipe()
	var errOut bytes.Buffer
	var code int
	var running sync.WaitGroup
	running.Go(func() {
		defer out.Close()
		code = Run(t.Context(), []string{"shell", "--endpoints", s.endpoints}, in, out, &errOut)
	})
	fmt.Fprintln(typed, "begin\nget a")
	if _, err := printed.Read(make([]byte, 16)); err != nil {
		t.Fatal(err, &errOut)
	}
	s.want(0, "", "put", "a", "theirs")
	fmt.Fprintln(typed, "put a mine\ncommit")
	typed.Close()
	running.Wait()
	if value := s.want(0, "", "get", "a"); code != cli.ExitConflict || value != "theirs\n" {
		t.Errorf("exit %d, value %q: %s", code, value, &errOut)
	}
}

func TestCompletion(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	keys := "--all\t\nh/a$(boom)1\t\nh/a$(boom)2\t\nh/b\\n;boom\t\nh/c:d\t\nz\t\nz/line\t\n"
	for n := range 250 {
		keys += fmt.Sprintf("many/%03d\t\nuser:%03d/name\t\nv%d/%03d\t\n", n, n, n%2, n)
	}
	s.want(0, keys, "kv", "import", "--format", "tsv")
	complete := func(line string) string {
		_, out := bare(t, "__completeNoDesc --timeout 1m --endpoints "+s.endpoints+" "+line)
		values, _, _ := strings.Cut("\n"+out, "\n:")
		return strings.Join(strings.Fields(values), " ")
	}
	for line, want := range map[string]string{
		"kv del ": "h/ many/ user: v0/ v1/ z z/", "get h/": "h/a h/b h/c:d", "put z ": "", "scan --prefix m": "many/",
		"nodes drain n1 ": "n2 n3", "ranges transfer r2": "r2", "ranges transfer r2 n3": "n3",
		"recover --gone n1,n2": "n1,n2", "status -o ": "json table", "kv import --format ": "csv jsonl tsv",
		"access grant ann read,w": "read,write", "lock z": "z", "locks z": "z",
	} {
		if got := complete(line); got != want {
			t.Errorf("%q: %q, want %q", line, got, want)
		}
	}
	if got := strings.Fields(complete("get many/")); len(got) != 100 || got[99] != "many/249" {
		t.Errorf("a long list must be cut, and keep its last key: %q", got)
	}
}
