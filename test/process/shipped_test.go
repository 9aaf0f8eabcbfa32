package process

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var (
	distDir = flag.String("shipped.dist", "", `the output of "make dist", for the tests of what ships`)
	vmImage = flag.String("shipped.vm", "", "the directory that keeps the guest's base image")
)

// shipped marks a test of what a release ships. It fails unless the tools are installed.
func shipped(t *testing.T, tools ...string) {
	t.Helper()
	if *distDir == "" {
		t.Skip("SKIPPED without -shipped.dist: make test-shipped runs this test")
	}
	failIfSkipped(t, "the tests of what ships need the git history")
	for _, tool := range tools {
		if _, err := exec.LookPath(tool); err != nil {
			t.Fatalf("%v: .ci/run lists the packages that this test needs", err)
		}
	}
}

// failIfSkipped is for a test with a make target of its own, which must not pass without running.
func failIfSkipped(t *testing.T, needs string) {
	t.Cleanup(func() {
		if t.Skipped() {
			t.Error(needs)
		}
	})
}

// onlyFile returns the one file in a directory that matches a pattern.
func onlyFile(t *testing.T, dir, pattern string) string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, pattern))
	if err != nil || len(files) != 1 {
		t.Fatalf("%s has %v (%v), not one %s", dir, files, err, pattern)
	}
	return files[0]
}

// runScript runs a script in the repository's root, with arguments and without a time limit.
func runScript(t *testing.T, script string, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "-euo", "pipefail", "-c", script, "bash")
	cmd.Args, cmd.Dir = append(cmd.Args, args...), "../.."
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s\n%v\n%s", script, err, out)
	}
}

// unpackArchive returns the directory with the binaries of an architecture.
func unpackArchive(t *testing.T, arch string) string {
	dir := t.TempDir()
	runScript(t, `tar -C "$1" --strip-components 1 -xf "$2"`, dir, onlyFile(t, *distDir, "*-"+arch+".tar.gz"))
	return dir
}

func TestShippedBinariesRunTheDemo(t *testing.T) {
	shipped(t, "dpkg", "git")
	for name, install := range map[string]func(*testing.T) string{
		"archive": func(t *testing.T) string { return unpackArchive(t, "amd64") },
		"package": func(t *testing.T) string {
			dir := t.TempDir()
			runScript(t, `dpkg --extract "$2" "$1"`, dir, onlyFile(t, *distDir, "*-amd64.deb"))
			return filepath.Join(dir, "usr", "bin")
		},
		"go install": goInstall,
	} {
		t.Run(name, func(t *testing.T) {
			d := newDemoHomeFrom(t, install(t), "flotilla", "flotilla-node").start()
			wait.NoError(t, "a write", func() error {
				r := testcluster.Run(t, "", d.cmd.Path, "kv", "put", "a", "b", "--endpoints", d.Endpoints[0])
				if r.Code != 0 {
					return fmt.Errorf("%+v", r)
				}
				return nil
			})
			_ = d.cmd.Process.Signal(syscall.SIGINT)
			d.expectCleanExit(t)
		})
	}
}

// goInstall runs the manual's command for the current commit, with this clone in place of GitHub.
func goInstall(t *testing.T) string {
	dir := t.TempDir()
	command := line(t, commands(t, guestNetwork(), "Install without a package")[0], "CGO_ENABLED=0 go install")
	runScript(t, `commit=$(git rev-parse HEAD)
export GOBIN=$1 GOPRIVATE=github.com/flotilla-kv GIT_ALLOW_PROTOCOL=file GIT_CONFIG_COUNT=1
export GIT_CONFIG_KEY_0=url.file://$PWD.insteadOf GIT_CONFIG_VALUE_0=https://github.com/flotilla-kv/flotilla
cd "$1"
`+strings.Replace(command, "@latest", "@$commit", 1), dir)
	return dir
}

// Two of three nodes and all tools are the arm64 binaries. The nodes then swap architectures, so that
// each opens the other's files, and a backup of one is restored by the other.
func TestShippedArm64BinariesWorkBesideAmd64(t *testing.T) {
	shipped(t, "qemu-aarch64", "dpkg")
	amd64, arm64, emulated := unpackArchive(t, "amd64"), unpackArchive(t, "arm64"), t.TempDir()
	runScript(t, `dpkg --extract "$2" "$1"; for name in flotilla flotilla-node; do cmp "$1/usr/bin/$name" "$3/$name"; done`,
		t.TempDir(), onlyFile(t, *distDir, "*-arm64.deb"), arm64)
	for _, name := range []string{"flotilla", "flotilla-node", "flotilla-loadtest"} {
		script := fmt.Appendf(nil, "#!/bin/sh\nexec qemu-aarch64 '%s/%s' \"$@\"\n", arm64, name)
		if err := os.WriteFile(filepath.Join(emulated, name), script, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	c, dir := newCluster(t, 0), t.TempDir()
	c.Bin = emulated
	c.Wrapper = []string{
		"env", "FLOTILLA_CERTS=" + dir + "/certs", "FLOTILLA_BACKUP=" + dir + "/backup", "FLOTILLA_BACKUP_KEY=" + dir + "/key",
	}
	for range 3 {
		// An emulated node is about ten times slower.
		c.Add("--certs", dir+"/certs", "--support-duration", "3s")
	}
	c.wantCode(0, "cert", "create-ca")
	c.wantCode(0, "cert", "node", "127.0.0.1")
	c.wantCode(0, "cert", "client", "root")
	start := func(binaries ...string) {
		for i, n := range c.Nodes {
			n.Kill()
			n.Executable = filepath.Join(binaries[i], "flotilla-node")
		}
		c.StartAll()
	}
	transfer := func() {
		r := c.Run("", "flotilla-loadtest", "run", "bank", "--endpoints", strings.Join(c.Endpoints(), ","),
			"--accounts", "100", "--ranges", "3", "--clients", "4", "--ops", "200", "-o", "json")
		// The exit code tolerates failed operations.
		var result loadtest.Result
		lines := strings.Split(strings.TrimSpace(r.Stdout), "\n")
		err := json.Unmarshal([]byte(lines[len(lines)-1]), &result)
		if r.Code != 0 || err != nil || result.Total.Count == 0 || result.Total.Errors > 0 {
			t.Fatalf("the transfers failed: %+v", r)
		}
	}
	start(emulated, emulated, amd64)
	transfer()
	want := c.wantCode(0, "kv", "scan", "--prefix", "bank")
	c.wantCode(0, "backup", "init")
	c.wantCode(0, "backup", "run", "--once")

	start(amd64, amd64, emulated)
	if got := c.wantCode(0, "kv", "scan", "--prefix", "bank"); got != want {
		t.Errorf("after the swap, the accounts are\n%s\ninstead of\n%s", got, want)
	}
	c.Bin = amd64
	restored := c.wantCode(0, "restore", "--prefix", "bank", "--out", "-")
	if strings.Count(restored, "bank100/") != 100 {
		t.Errorf("the backup has:\n%s", restored)
	}
	transfer()
}
