package secretcmd

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/flotilla-kv/flotilla/test/wait"
)

const callerVariable = "SECRETCMD_TEST_COMMAND"

// TestMain lets the test binary act as a process that calls Run, and handles signals like a node.
func TestMain(m *testing.M) {
	line := os.Getenv(callerVariable)
	if line == "" {
		os.Exit(m.Run())
	}
	ctx, stop := signal.NotifyContext(context.Background(), unix.SIGINT, unix.SIGTERM)
	defer stop()
	out, err := Run(ctx, line, KeepDaemons)
	fmt.Printf("%s%v", out, err)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// caller returns a process, in a session of its own, that runs script in dir.
func caller(t *testing.T, dir, script string) *exec.Cmd {
	must(t, os.WriteFile(filepath.Join(dir, "script"), []byte(script), 0o600))
	self, err := os.Executable()
	must(t, err)
	cmd := exec.CommandContext(t.Context(), self)
	cmd.Dir, cmd.Env = dir, append(os.Environ(), callerVariable+"=sh script")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	return cmd
}

// pidIn waits until a script has written a process ID to a file.
func pidIn(t *testing.T, dir, name string) (pid int) {
	wait.NoError(t, "the ID of the "+name, func() (err error) {
		text, _ := os.ReadFile(filepath.Join(dir, name))
		pid, err = strconv.Atoi(strings.TrimSpace(string(text)))
		return err
	})
	return pid
}

func TestNoProcessOutlivesTheCaller(t *testing.T) {
	t.Parallel()
	const script = `trap '' TERM INT
sleep 100 & echo $! >child
(sleep 100 & echo $! >orphan)
setsid sh -c 'echo $$ >daemon; exec sleep 100' &
echo $$ >command
wait`
	for name, c := range map[string]struct {
		signal syscall.Signal
		group  bool
	}{
		"SIGTERM": {unix.SIGTERM, false}, "SIGKILL": {unix.SIGKILL, false},
		"Ctrl-C": {unix.SIGINT, true}, "hangup": {unix.SIGHUP, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if signal.Ignored(c.signal) && c.signal == unix.SIGHUP {
				t.Skip("SKIPPED: under nohup, the child inherits an ignored SIGHUP")
			}
			dir, pids := t.TempDir(), map[string]int{}
			cmd := caller(t, dir, script)
			must(t, cmd.Start())
			for _, name := range []string{"child", "orphan", "daemon", "command"} {
				pids[name] = pidIn(t, dir, name)
			}
			target := cmd.Process.Pid
			if c.group {
				target = -target
			}
			must(t, unix.Kill(target, c.signal))
			_ = cmd.Wait()
			for name, pid := range pids {
				wait.For(t, "the end of the "+name, func() bool { return unix.Kill(pid, 0) != nil })
			}
		})
	}
}

func TestASuccessfulCommandLeavesOnlyDaemons(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	out, err := caller(t, dir, `sleep 100 & echo $! >child
mkfifo ready
setsid sh -c 'echo $$ >daemon; echo >ready; exec sleep 100' >/dev/null 2>&1 &
read line <ready
echo secret`).Output()
	if err != nil || string(out) != "secret\n<nil>" {
		t.Errorf("got %q, %v", out, err)
	}
	if unix.Kill(pidIn(t, dir, "child"), unix.SIGKILL) == nil {
		t.Error("the child was left running")
	}
	if err := unix.Kill(pidIn(t, dir, "daemon"), unix.SIGKILL); err != nil {
		t.Errorf("the daemon was stopped: %v", err)
	}
}

func TestACommandCanPromptAndUseInheritedFiles(t *testing.T) {
	t.Parallel()
	keyboard, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	must(t, err)
	defer keyboard.Close()
	must(t, unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetInt(int(keyboard.Fd()), unix.TIOCGPTN)
	must(t, err)
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	must(t, err)
	defer terminal.Close()

	cmd := caller(t, t.TempDir(), `stty -echo </dev/tty; echo passphrase >&3; head -n 1 /dev/tty; cat`)
	var out strings.Builder
	cmd.Stdin, cmd.Stdout, cmd.ExtraFiles = terminal, &out, []*os.File{terminal}
	cmd.SysProcAttr.Setctty = true
	must(t, cmd.Start())
	must(t, terminal.Close())
	_, err = bufio.NewReader(keyboard).ReadString('\n')
	must(t, err)
	_, err = keyboard.WriteString("secret\n")
	must(t, err)
	if err := cmd.Wait(); err != nil || out.String() != "secret\n<nil>" {
		t.Errorf("got %q, %v", &out, err)
	}
}

func TestFailuresNameTheirCause(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"./absent":                    "cannot be run",
		"absent-command":              "cannot be run",
		"sh -c 'echo no >&2; exit 3'": `exit status 3: "no"`,
		"sh -c 'kill -9 $$'":          "signal: killed",
	} {
		if _, err := Run(t.Context(), line, KeepAll); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: %v", line, err)
		}
	}
}
