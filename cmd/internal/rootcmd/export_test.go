package rootcmd

import (
	"bytes"
	"context"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// recordLines returns an export without its header and its checksum.
func recordLines(export string) string {
	_, rest, _ := strings.Cut(export, "\n")
	return rest[:strings.LastIndexByte(strings.TrimSuffix(rest, "\n"), '\n')+1]
}

// exported returns the records of a tsv export.
func (s *shell) exported(args ...string) string {
	s.t.Helper()
	return recordLines(s.want(cli.ExitOK, "", append([]string{"kv", "export", "--format=tsv"}, args...)...))
}

func TestAnExportHoldsKeysWithATTLOrFails(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(cli.ExitOK, "", "kv", "put", "a", "v")
	s.want(cli.ExitOK, "", "kv", "put", "coupon", "v", "--ttl", "365d")
	all := s.want(cli.ExitOK, "", "kv", "export")
	other, _ := newShell(t)
	other.want(cli.ExitOK, all, "kv", "import", "--format", "tsv") // the header overrides the flag
	if got := other.want(cli.ExitOK, "", "kv", "export"); got != all || !strings.Contains(got, "expires") {
		t.Errorf("%s became %s", all, got)
	}
	dir := t.TempDir()
	for _, flag := range []string{"--format=tsv", "--out=" + filepath.Join(dir, "all.TSV")} {
		code, out, errOut := s.run("", "kv", "export", flag)
		if code != cli.ExitError || !strings.Contains(errOut, `"coupon" has a TTL`) {
			t.Errorf("%s: exit %d: %s", flag, code, errOut)
		}
		other.want(cli.ExitError, out, "kv", "import")
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) != 0 {
		t.Errorf("left behind: %v, %v", left, err)
	}
}

func TestExportsArePrivate(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	want := s.want(cli.ExitOK, "", "kv", "export")
	for _, how := range []string{"new", "replaced", "redirected"} {
		path := filepath.Join(t.TempDir(), "all")
		args, stdout := []string{"--endpoints", s.endpoints, "kv", "export", "--out", path}, io.Discard
		if how != "new" {
			f, err := os.Create(path)
			if err != nil || f.Chmod(0o644) != nil {
				t.Fatal("cannot create the file: ", err)
			}
			defer f.Close()
			if how == "redirected" {
				args, stdout = args[:4], f
			}
		}
		if code := Run(t.Context(), args, strings.NewReader(""), stdout, io.Discard); code != cli.ExitOK {
			t.Errorf("%s: exit %d", how, code)
		}
		onlyFile(t, path, want, 0o600)
	}
}

func TestAnImportSkipsTheWaitersOfLocks(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(cli.ExitOK, "a\t1\njob/line/0000000000000000042/00000000000000ab-ABCDEFGH\tme\n", "kv", "import")
	if got := s.want(cli.ExitOK, "", "kv", "scan"); got != "a\t1\n" {
		t.Errorf("imported %q", got)
	}
}

func TestExportOmitsSessionKeys(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	c, err := client.Open(t.Context(), cluster.Endpoints())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	session, err := c.NewSession(t.Context(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	for _, key := range []string{"lock", "rewritten"} {
		if _, err := session.Put(t.Context(), []byte(key), []byte("me")); err != nil {
			t.Fatal(err)
		}
	}
	held, err := c.Put(t.Context(), []byte("rewritten"), []byte("permanent"))
	if err != nil {
		t.Fatal(err)
	}
	const want = "rewritten\tpermanent\n"
	code, out, errOut := s.run("", "kv", "export", "--format", "tsv")
	if code != cli.ExitOK || recordLines(out) != want {
		t.Errorf("exit %d: %q\n%s", code, out, errOut)
	}
	// Keyspaces are mentioned even though none is listed, because the list lags behind a first put.
	for _, omitted := range []string{
		"1 key attached to sessions", "users", "placement rules", "etcd keyspaces",
	} {
		if !strings.Contains(errOut, omitted) {
			t.Errorf("no note on %s:\n%s", omitted, errOut)
		}
	}
	if out := s.exported("--session-keys"); out != "lock\tme\n"+want {
		t.Errorf("--session-keys: %q", out)
	}
	// The session has ended by the time of the export, but still exists in the export's snapshot.
	if err := session.End(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.want(cli.ExitOK, "", "kv", "del", "rewritten")
	at := strconv.FormatUint(uint64(held), 10)
	if out := s.exported("--at", at); out != want {
		t.Errorf("--at: %q", out)
	}
}

// onlyFile checks that path is the only file in its directory, and has the given content and mode.
func onlyFile(t *testing.T, path, text string, mode os.FileMode) {
	t.Helper()
	got, err := os.ReadFile(path)
	if err != nil || string(got) != text {
		t.Errorf("%q, %v, want %q", got, err, text)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != mode {
		t.Errorf("%v, %v, want %v", info, err, mode)
	}
	if all, err := os.ReadDir(filepath.Dir(path)); err != nil || len(all) != 1 {
		t.Errorf("left behind: %v, %v", all, err)
	}
}

func TestAFailedExportLeavesTheLastGoodOne(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	for _, k := range []string{"a", "b", "c"} {
		s.want(cli.ExitOK, "", "kv", "put", k, "v")
	}
	cluster.Split("b")
	path := filepath.Join(t.TempDir(), "all.tsv")
	if err := os.WriteFile(path, []byte("good"), 0o640); err != nil {
		t.Fatal(err)
	}
	nobody := &shell{t, "127.0.0.1:1"}
	nobody.want(cli.ExitUnavailable, "", "--timeout", "50ms", "kv", "export", "--out", path)
	onlyFile(t, path, "good", 0o640)
	// The second range does not respond.
	cluster.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb == kv.VerbScan && bytes.Contains(r.Key, []byte("b")) {
			return clienttest.Refuse
		}
		return clienttest.Serve
	})
	for _, args := range [][]string{{"--out", path}, {}} {
		args = append([]string{"--timeout", "10s", "kv", "export"}, args...)
		if code, _, errOut := s.run("", args...); code != cli.ExitUnavailable ||
			!strings.Contains(errOut, "the export is incomplete (1 record)") {
			t.Errorf("%q: exit %d: %s", args, code, errOut)
		}
	}
	onlyFile(t, path, "good", 0o640)
	cluster.Fates(nil)
	s.want(cli.ExitOK, "", "kv", "export", "--out", path)
	onlyFile(t, path, s.want(cli.ExitOK, "", "kv", "export", "--format", "tsv"), 0o600)
}

func TestAnInterruptedExportLeavesNothingBehind(t *testing.T) {
	t.Parallel()
	s, cluster := newShell(t)
	s.want(cli.ExitOK, "", "kv", "put", "a", "v")
	ctx, interrupt := context.WithCancel(t.Context())
	var asked atomic.Bool
	cluster.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb == kv.VerbScan {
			asked.Store(true)
			interrupt()
			return clienttest.Refuse
		}
		return clienttest.Serve
	})
	dir := t.TempDir()
	var errOut strings.Builder
	code := Run(ctx, []string{
		"--endpoints", s.endpoints, "kv", "export", "--out", filepath.Join(dir, "x"),
	}, strings.NewReader(""), io.Discard, &errOut)
	if code == cli.ExitOK || !asked.Load() || !strings.Contains(errOut.String(), "interrupted") {
		t.Errorf("exit %d: %s", code, errOut.String())
	}
	if all, err := os.ReadDir(dir); err != nil || len(all) != 0 {
		t.Errorf("left behind: %v, %v", all, err)
	}
}

func TestExportsGoThroughLinksAndIntoPipes(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(cli.ExitOK, "", "kv", "put", "a", "v")
	want := s.want(cli.ExitOK, "", "kv", "export")
	dir, links := t.TempDir(), t.TempDir()
	for _, link := range [][2]string{{"there", "old"}, {"dangling", "new"}} {
		path, target := filepath.Join(links, link[0]), filepath.Join(dir, link[1])
		if link[1] == "old" {
			if err := os.WriteFile(target, []byte("old"), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := os.Symlink(target, path); err != nil {
			t.Fatal(err)
		}
		s.want(cli.ExitOK, "", "kv", "export", "--out", path)
		if got, err := os.ReadFile(target); err != nil || string(got) != want {
			t.Errorf("%s: %q, %v", link[0], got, err)
		}
		if info, err := os.Lstat(path); err != nil || info.Mode()&os.ModeSymlink == 0 {
			t.Errorf("%s is no longer a symlink: %v, %v", link[0], info, err)
		}
	}
	// The path refers to stdout, which the shell has opened for appending.
	file, err := os.OpenFile(filepath.Join(dir, "log"), os.O_RDWR|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if _, err := file.WriteString("before\n"); err != nil {
		t.Fatal(err)
	}
	if code := Run(t.Context(), []string{
		"--endpoints", s.endpoints, "kv", "export", "--out", file.Name(),
	}, strings.NewReader(""), file, io.Discard); code != cli.ExitOK {
		t.Errorf("exit %d", code)
	}
	if got, err := os.ReadFile(file.Name()); err != nil || string(got) != "before\n"+want {
		t.Errorf("%q, %v", got, err)
	}
}
