//go:build linux || darwin

package lockcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/proctree"
)

const (
	// maxGrace limits how long before the session's deadline the command receives SIGTERM.
	maxGrace = 10 * time.Second
	// pendingSignals is how many signals may wait to be forwarded; further ones are dropped.
	pendingSignals = 8

	// The supervisor writes one of these before it exits.
	outcomeExited = "exited"
	outcomeLost   = "lost"
)

// message is an instruction to the supervisor: a signal to forward, or else new deadlines.
type message struct {
	Signal syscall.Signal
	// The deadlines are absolute, so a message that waits in the pipe cannot extend them.
	TermAt, KillAt time.Duration
}

// monotonic reads a clock that all processes of the machine share.
func monotonic() time.Duration {
	var ts unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &ts) // fails only for an unknown clock
	return time.Duration(ts.Nano())
}

func checkPlatform() error { return nil }

// notifyForwarded subscribes to the signals that the command receives. One that is ignored, as
// under nohup, stays ignored, so that the command inherits that.
func notifyForwarded() chan os.Signal {
	signals := make(chan os.Signal, pendingSignals)
	for _, s := range []os.Signal{
		unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGUSR1, unix.SIGUSR2,
	} {
		if !signal.Ignored(s) {
			signal.Notify(signals, s)
		}
	}
	return signals
}

// runCommand runs the command under a supervisor, and returns once both have exited.
func (l *locker) runCommand(
	ctx, holding context.Context, session *client.Session, held *recipes.Held,
) error {
	signals := notifyForwarded()
	defer signal.Stop(signals)
	if ctx.Err() != nil { // a signal arrived before the subscription
		return fmt.Errorf("interrupted before %q started", l.argv[0])
	}
	// Earlier commands of flotilla shell may have left daemons behind.
	unrelated := proctree.ChildrenExcept(nil)
	if _, err := proctree.AdoptOrphans(); err != nil {
		return fmt.Errorf("become the parent of orphaned processes: %w", err)
	}
	cmd, control, outcomes, err := l.startSupervisor(session, held)
	if err != nil {
		return fmt.Errorf("start the supervisor: %w", err)
	}
	defer control.Close()  //nolint:errcheck // the supervisor has exited
	defer outcomes.Close() //nolint:errcheck // read-only
	exited := make(chan struct{})
	var instructing sync.WaitGroup
	instructing.Go(func() { l.instruct(holding, control, session, signals, exited) })
	waitErr := cmd.Wait()
	close(exited)
	instructing.Wait()
	switch outcome, _ := io.ReadAll(outcomes); string(outcome) {
	case outcomeExited:
		if waitErr == nil {
			return nil
		}
		return cli.StatusError{Code: cmd.ProcessState.ExitCode()}
	case outcomeLost:
		cause := context.Cause(holding)
		if cause == nil {
			cause = fmt.Errorf("no keep-alive was acknowledged for most of the TTL of %v", l.ttl)
		}
		return l.lostError(cause, "; the command was stopped")
	}
	result := "the command was stopped"
	if err := proctree.KillOrphans(unrelated); err != nil {
		result = err.Error()
	} else if runtime.GOOS != "linux" {
		result = "check that none of the command's processes is still running"
	}
	return fmt.Errorf("the supervisor of %q failed (%w): %s", l.argv[0], waitErr, result)
}

func (l *locker) startSupervisor(
	session *client.Session, held *recipes.Held,
) (cmd *exec.Cmd, control, outcomes *os.File, err error) {
	self, err := proctree.Executable()
	if err != nil {
		return nil, nil, nil, err
	}
	env, err := l.app.ChildEnvironment()
	if err != nil {
		return nil, nil, nil, err
	}
	controlEnd, control, controlErr := os.Pipe()
	outcomes, outcomeEnd, outcomeErr := os.Pipe()
	pipes := fmt.Sprintf("--%s=%d,%d", cli.SupervisorFlag, controlEnd.Fd(), outcomeEnd.Fd())
	cmd = &exec.Cmd{
		Path: self, Args: append([]string{"flotilla", "lock", pipes, "--"}, l.argv...),
		Stdout: l.app.Stdout, Stderr: l.app.Stderr,
		Env: append(env, fmt.Sprint("FLOTILLA_LOCK_TOKEN=", held.Token()),
			"FLOTILLA_LOCK_NAME="+l.name, "FLOTILLA_LOCK_SESSION="+session.ID().String()),
	}
	if in, ok := l.app.Stdin.(*os.File); ok {
		cmd.Stdin = in
	}
	if err = cmp.Or(controlErr, outcomeErr, inherit(controlEnd), inherit(outcomeEnd)); err == nil {
		err = cmd.Start()
	}
	_, _ = controlEnd.Close(), outcomeEnd.Close() // the supervisor has its own copies
	if err != nil {
		_, _ = control.Close(), outcomes.Close()
	}
	return cmd, control, outcomes, err
}

// inherit passes a file to child processes under its own number. Cmd.ExtraFiles would replace
// descriptors 3 and 4, which the caller may have opened for the command.
func inherit(f *os.File) error {
	_, err := unix.FcntlInt(f.Fd(), unix.F_SETFD, 0)
	return err
}

// instruct sends deadlines and signals to the supervisor until it has exited.
func (l *locker) instruct(
	holding context.Context, control io.Writer, session *client.Session, signals <-chan os.Signal,
	exited <-chan struct{},
) {
	// A healthy session always has about two thirds of its TTL left.
	grace := min(l.ttl/4, maxGrace)
	ticker := time.NewTicker(grace / 5)
	defer ticker.Stop()
	// A write fails only if the supervisor has exited.
	send := func(m message) { _ = json.NewEncoder(control).Encode(m) }
	for holding.Err() == nil {
		// The clock is read first, so a pause between the two readings makes the deadline earlier.
		deadline := monotonic()
		deadline += time.Until(session.Deadline())
		send(message{TermAt: deadline - grace, KillAt: deadline - grace/5})
		select {
		case s := <-signals:
			send(message{Signal: s.(syscall.Signal)})
		case <-ticker.C:
		case <-holding.Done():
		case <-exited:
			return
		}
	}
	send(message{}) // another process may already have the lock, so there is no grace period
}
