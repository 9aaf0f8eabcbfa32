//go:build linux || darwin

package secretcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/flotilla-kv/flotilla/internal/proctree"
)

// The command runs under a supervisor, which is this binary under another name. The supervisor's
// standard input is a pipe, which closes when the caller gives up or dies, even by SIGKILL. The
// supervisor then kills the command. On Linux it adopts orphans, and so kills every descendant too.
// It never sees the secret, because the command writes directly to the caller.
//
// A process group for the command would be simpler, but only the foreground group can prompt on
// the terminal, and nobody would be left to kill the group after a SIGKILL.

const (
	supervisorName = "flotilla-secret-command"
	// stopGrace is the time from SIGTERM to SIGKILL, in which a prompt can restore the terminal.
	stopGrace    = 250 * time.Millisecond
	pollInterval = 10 * time.Millisecond
	// exitCannotRun is the exit code, as in shells, for a command that has none of its own.
	exitCannotRun = 126
)

//lint:allow init every binary that can call Run, including a test, must be able to supervise
func init() {
	if len(os.Args) > 3 && os.Args[0] == supervisorName {
		syscall.Exit(supervise(Leftovers(os.Args[1]), os.Args[2], os.Args[3:]))
	}
}

// runSupervised runs cmd, and stops all its processes if ctx ends.
func runSupervised(ctx context.Context, cmd *exec.Cmd, leftovers Leftovers) error {
	self, err := proctree.Executable()
	if err == nil {
		_, err = os.Stat(self)
	}
	if err != nil { // as in a chroot without /proc
		return runDirectly(ctx, cmd)
	}
	if _, err := exec.LookPath(cmd.Args[0]); err != nil {
		return err
	}
	cmd.Args = append([]string{supervisorName, string(leftovers), cmd.Path}, cmd.Args...)
	cmd.Path = self
	control, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = control.Close() })()
	return cmd.Run()
}

// supervise is the main function of the supervisor, and returns its exit code. It runs during
// initialization, so it stays on the main thread, which the parent-death signal follows.
func supervise(leftovers Leftovers, path string, args []string) int {
	// A signal to the whole process group must not end the supervisor before it has cleaned up. One
	// that the caller ignores stays ignored, so that the command inherits that.
	ctx, restore := signal.NotifyContext(context.Background(), slices.DeleteFunc(
		[]os.Signal{unix.SIGTERM, unix.SIGQUIT, unix.SIGINT, unix.SIGHUP}, signal.Ignored)...)
	defer restore()
	ctx, stop := context.WithCancel(ctx)
	go func() { //lint:allow bare-go a pipe read cannot be interrupted, and ends with the process
		_, _ = io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	cmd := exec.CommandContext(ctx, path)
	cmd.Args, cmd.Stdout, cmd.Stderr = args, os.Stdout, os.Stderr
	cmd.Cancel, cmd.WaitDelay = func() error { return cmd.Process.Signal(unix.SIGTERM) }, stopGrace
	cmd.SysProcAttr, _ = proctree.AdoptOrphans() // without adoption, the command itself still stops
	err := cmd.Run()
	if err == nil && leftovers == KeepAll {
		return 0
	}
	var spared []int
	if err == nil {
		awaitOrphans(ctx)
		spared = daemons()
	}
	_ = proctree.KillOrphans(spared) // another user's process cannot be killed
	if err == nil {
		return 0
	}
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.Exited() {
		return exit.ExitCode()
	}
	fmt.Fprintln(os.Stderr, err)
	return exitCannotRun
}

// awaitOrphans gives the processes that the command has left behind time to finish its output.
func awaitOrphans(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, outputDelay)
	defer cancel()
	for ctx.Err() == nil {
		if _, err := unix.Wait4(-1, nil, unix.WNOHANG, nil); errors.Is(err, unix.ECHILD) {
			return
		}
		time.Sleep(pollInterval) //lint:allow clock real processes
	}
}

// daemons returns the orphans that have started their own session. A command that succeeds may
// leave those behind: gpg-agent, for example, remembers a passphrase for the next run.
func daemons() []int {
	own, _ := unix.Getsid(0)
	return slices.DeleteFunc(proctree.ChildrenExcept(nil), func(pid int) bool {
		session, _ := unix.Getsid(pid)
		return session == own
	})
}
