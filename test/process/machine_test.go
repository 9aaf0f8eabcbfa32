package process

import (
	"bufio"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// enterMachine is a script that creates a test machine: an in-memory overlay of the host's file
// system, with its own PID and network namespaces. It cannot modify the host's files.
//
//go:embed testdata/machine
var enterMachine string

// noOverlay is enterMachine's exit code if the kernel lacks overlayfs.
const noOverlay = 42

// machine is a test machine on which packages can be installed, with an administrator's shell.
type machine struct {
	t       *testing.T
	number  int // host number in its network
	address string
	cmd     *exec.Cmd
	in      io.Writer
	out     *bufio.Reader
	ended   bool
}

// debianPackage builds this tree's Debian package for the host architecture, once per test process.
func debianPackage(t *testing.T) string {
	t.Helper()
	if _, err := exec.LookPath("dpkg"); err != nil {
		t.Skip("SKIPPED: the package cannot be installed here: there is no dpkg")
	}
	programs := filepath.Dir(testcluster.Binary(t, "flotilla"))
	dir, err := testcluster.Build("deb", func(dir string) error {
		cmd := exec.Command("../../scripts/dist", dir)
		cmd.Env = append(cmd.Environ(), "FORMATS=deb", "ARCHS="+runtime.GOARCH, "PROGRAMS="+programs,
			"DEB_COMPRESSION=none")
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("scripts/dist: %w\n%s", err, out)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	files, err := filepath.Glob(filepath.Join(dir, "*.deb"))
	if err != nil || len(files) != 1 {
		t.Fatalf("scripts/dist wrote %v (%v), not one package", files, err)
	}
	return files[0]
}

// newMachine starts a machine in node i's network namespace. Its shell starts in the directory that
// holds the package.
func newMachine(t *testing.T, n *network, i int, pack string) *machine {
	t.Helper()
	args := append(within(n.of(i))[1:], "unshare", "--mount", "--pid", "--fork", "--kill-child",
		"--propagation", "private", "bash", "-c", enterMachine, "machine", t.TempDir(), pack)
	cmd := exec.Command("ip", args...)
	cmd.SysProcAttr = testcluster.DieWithParent()
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd.Stderr = cmd.Stdout
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	m := &machine{
		t: t, number: i, address: n.address(i, "", ""), cmd: cmd, in: in, out: bufio.NewReader(out),
	}
	t.Cleanup(m.powerOff)
	const farewell = "trap 'tail -n 30 /var/log/flotilla-node 2>/dev/null' EXIT" // shown if a command fails
	if text, err := m.try(farewell); err != nil {
		if e, ok := errors.AsType[*exec.ExitError](err); ok && e.ExitCode() == noOverlay {
			t.Skipf("SKIPPED: machines need overlay file systems, which the kernel does not support: %s", text)
		}
		t.Fatalf("machine %s: %v\n%s", m.address, err, text)
	}
	return m
}

// powerOff kills the machine and all its processes.
func (m *machine) powerOff() {
	if !m.ended {
		m.ended = true
		_ = m.cmd.Process.Kill()
		_ = m.cmd.Wait()
	}
}

// run executes commands in the machine's shell and returns their output. Every command must
// succeed. Shell state such as variables persists between calls.
func (m *machine) run(commands string) string {
	m.t.Helper()
	m.t.Logf("%s# %s", m.address, strings.ReplaceAll(strings.TrimSpace(commands), "\n", "\n    "))
	text, err := m.try(commands)
	if err != nil {
		m.t.Fatalf("on %s: %v\n%s", m.address, err, text)
	}
	return text
}

// try is like run but returns an error if a command fails, which also shuts down the machine.
func (m *machine) try(commands string) (string, error) {
	const mark = "-- done --"
	limit := time.AfterFunc(2*time.Minute, func() { _ = m.cmd.Process.Kill() })
	defer limit.Stop()
	if _, err := fmt.Fprintf(m.in, "{\n%s\n} </dev/null\necho '%s'\n", commands, mark); err != nil {
		return "", m.end(err)
	}
	var text strings.Builder
	for {
		line, err := m.out.ReadString('\n')
		if strings.HasSuffix(line, mark+"\n") {
			return text.String() + strings.TrimSuffix(line, mark+"\n"), nil
		}
		text.WriteString(line)
		if err != nil {
			return text.String(), m.end(err)
		}
	}
}

// end returns the shell's exit error, or else the pipe error.
func (m *machine) end(pipe error) error {
	m.ended = true
	if err := m.cmd.Wait(); err != nil {
		return err
	}
	return pipe
}
