//go:build linux || darwin

package lockcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/proctree"
)

const (
	// pollInterval is the time between checks for processes that have not stopped yet.
	pollInterval = 25 * time.Millisecond
	// killTimeout limits the wait for processes that survive SIGKILL, such as another user's.
	killTimeout = 10 * time.Second
	// keyboardWindow is the longest time between the arrivals of one signal at two processes.
	keyboardWindow = 100 * time.Millisecond
	// signalExitBase plus a signal's number is the exit code after that signal, as in shells.
	signalExitBase = 128
)

// supervisor runs one command, and stops its processes before their deadline.
type supervisor struct {
	pid      int
	deadline message
	code     int  // the command's exit code
	exited   bool // the command itself has exited
	lost     bool // the lock may pass to another process; never reset

	stopBy time.Duration // when SIGKILL follows SIGTERM; 0 until the processes are being stopped
	known  map[int]bool  // descendants at the last check, which may have been orphaned since

	received map[os.Signal]time.Duration // when each signal last reached this process
	pending  map[syscall.Signal]time.Duration
}

// supervise is the main function of the supervisor process.
func supervise(ctx context.Context, controlFD, outcomeFD int, argv []string) error {
	for _, fd := range []int{controlFD, outcomeFD} {
		var stat unix.Stat_t
		if unix.Fstat(fd, &stat) != nil || stat.Mode&unix.S_IFMT != unix.S_IFIFO {
			return cli.Usagef("--%s is for flotilla's internal use", cli.SupervisorFlag)
		}
		unix.CloseOnExec(fd)
	}
	s := &supervisor{
		received: map[os.Signal]time.Duration{}, pending: map[syscall.Signal]time.Duration{},
	}
	err := s.run(ctx, argv, readMessages(os.NewFile(uintptr(controlFD), "control")))
	outcome := outcomeExited
	if s.lost {
		outcome = outcomeLost
	}
	_, _ = unix.Write(outcomeFD, []byte(outcome)) // fails if flotilla lock was killed
	if err != nil {
		return err
	}
	return cli.StatusError{Code: s.code}
}

// readMessages returns a channel that is closed when the other process has exited.
func readMessages(control *os.File) <-chan message {
	messages := make(chan message)
	//lint:allow bare-go a pipe read cannot be interrupted, so the goroutine ends with the process
	go func() {
		defer close(messages)
		var m message
		for d := json.NewDecoder(control); d.Decode(&m) == nil; {
			messages <- m
		}
	}()
	return messages
}

func (s *supervisor) run(ctx context.Context, argv []string, messages <-chan message) error {
	signals := notifyForwarded()
	children := make(chan os.Signal, pendingSignals)
	signal.Notify(children, unix.SIGCHLD)
	// Ctrl-Z does not reach processes in other groups, so their deadline must still be enforced.
	// The command would inherit an ignored signal, but not a caught one.
	signal.Notify(make(chan os.Signal, pendingSignals), unix.SIGTSTP, unix.SIGTTIN, unix.SIGTTOU)
	if ctx.Err() != nil {
		return fmt.Errorf("interrupted before %q started", argv[0])
	}
	if s.deadline = <-messages; monotonic() >= s.deadline.TermAt {
		s.lost = true
		return nil
	}
	if err := s.start(argv); err != nil {
		return startError(err)
	}
	for {
		wait, done, err := s.step(monotonic())
		if done {
			return err
		}
		select {
		case m, open := <-messages:
			switch {
			case !open:
				s.lost, messages = true, nil
			case m.Signal != 0:
				s.pending[m.Signal] = monotonic()
			default:
				s.deadline = m
			}
		case sig := <-signals:
			s.received[sig] = monotonic()
		case <-children:
		case <-time.After(wait):
		}
	}
}

func (s *supervisor) start(argv []string) error {
	runtime.LockOSThread() // the parent-death signal follows the thread that started the child
	attr, err := proctree.AdoptOrphans()
	if err != nil {
		return fmt.Errorf("become the parent of orphaned processes: %w", err)
	}
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = os.Stdin, os.Stdout, os.Stderr, attr
	if err := cmd.Start(); err != nil {
		return err
	}
	s.pid = cmd.Process.Pid
	return nil
}

// step does whatever is due, and returns the time until the next step.
func (s *supervisor) step(now time.Duration) (wait time.Duration, done bool, err error) {
	childless := s.reap()
	s.lost = s.lost || now >= s.deadline.TermAt
	s.forward(now)
	if !s.lost && !s.exited {
		if wait = s.deadline.TermAt - now; len(s.pending) > 0 {
			wait = min(wait, pollInterval)
		}
		return wait, false, nil
	}
	left := s.descendants(s.lost)
	// A listing can miss a process that forks and exits, but wait(2) cannot.
	if len(left) == 0 && (childless || !s.lost) {
		return 0, true, nil
	}
	if s.stopBy == 0 {
		s.stopBy = now + s.deadline.KillAt - s.deadline.TermAt
		signalAll(left, unix.SIGTERM)
		signalAll(left, unix.SIGCONT)
	}
	if now >= min(s.stopBy, s.deadline.KillAt) {
		signalAll(left, unix.SIGKILL)
	}
	if now >= s.stopBy+killTimeout {
		return 0, true, fmt.Errorf("cannot stop the processes %v: end them yourself", left)
	}
	return pollInterval, false, nil
}

// reap collects the children that have exited, and reports whether none remain.
func (s *supervisor) reap() (childless bool) {
	for {
		var status unix.WaitStatus
		pid, err := unix.Wait4(-1, &status, unix.WNOHANG, nil)
		switch {
		case errors.Is(err, unix.EINTR):
		case pid <= 0:
			return err != nil
		case pid == s.pid && !s.exited:
			if s.exited, s.code = true, status.ExitStatus(); status.Signaled() {
				s.code = signalExitBase + int(status.Signal())
			}
		}
	}
}

// forward delivers the pending signals. Those that request an exit go to all of the command's
// processes, because a shell script waits for its current command before it reacts.
//
// A terminal sends SIGINT and SIGQUIT to the whole process group, and many applications take a
// second one as a request to skip their cleanup. If this process has received the signal too,
// forward therefore omits the members of its group.
func (s *supervisor) forward(now time.Duration) {
	for sig, since := range s.pending {
		keyboard := sig == unix.SIGINT || sig == unix.SIGQUIT
		if keyboard && now < since+keyboardWindow {
			continue
		}
		delete(s.pending, sig)
		delivered := keyboard && s.received[sig] > since-keyboardWindow
		for _, pid := range s.descendants(false) {
			group, _ := unix.Getpgid(pid)
			onlyCommand := sig == unix.SIGUSR1 || sig == unix.SIGUSR2
			if (pid == s.pid || !onlyCommand) && (!delivered || group != unix.Getpgrp()) {
				_ = unix.Kill(pid, sig) // it may have exited
			}
		}
	}
}

// descendants returns the command's processes. A daemon is one in another session.
func (s *supervisor) descendants(includeDaemons bool) (pids []int) {
	children, queue := map[int][]int{}, []int{os.Getpid()}
	for pid, parent := range proctree.Parents() {
		// Without adoption, init becomes the parent of an orphan. Older listings are not trusted,
		// because PIDs are reused.
		if parent == 1 && s.stopBy != 0 && s.known[pid] {
			parent = os.Getpid()
		}
		children[parent] = append(children[parent], pid)
	}
	own, _ := unix.Getsid(0)
	s.known = map[int]bool{}
	for ; len(queue) > 0; queue = queue[1:] {
		for _, pid := range children[queue[0]] {
			s.known[pid], queue = true, append(queue, pid)
			session, _ := unix.Getsid(pid)
			if includeDaemons || session == own || pid == s.pid && !s.exited {
				pids = append(pids, pid)
			}
		}
	}
	return pids
}

func signalAll(pids []int, sig syscall.Signal) {
	for _, pid := range pids {
		_ = unix.Kill(pid, sig) // the next listing shows whether it worked
	}
}
