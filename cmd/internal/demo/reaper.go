package demo

import (
	"fmt"
	"io"
	"os/exec"
)

// reaperScript waits for the end of its input, and then kills its own process group. It ignores the
// SIGHUP that the kernel sends to an orphaned group with a paused member.
const reaperScript = `trap '' HUP INT TERM; echo; read line; kill -s KILL 0`

// reaper kills the nodes if the demo dies, on systems that lack Linux's parent-death signal. It is
// a shell that leads the nodes' process group and reads a pipe, which closes when the demo exits.
type reaper struct {
	cmd  *exec.Cmd
	pipe io.Closer
}

func startReaper() (*reaper, error) {
	cmd := exec.Command("/bin/sh", "-c", reaperScript)
	cmd.SysProcAttr, cmd.Env = inGroup(0), []string{}
	pipe, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	ready, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("start the process that cleans up after the demo: %w", err)
	}
	_, _ = ready.Read(make([]byte, 1)) // the signals are ignored from now on
	return &reaper{cmd, pipe}, nil
}

// group returns the process group for the nodes. A nil reaper returns 0.
func (r *reaper) group() int {
	if r == nil {
		return 0
	}
	return r.cmd.Process.Pid
}

func (r *reaper) close() {
	if r != nil {
		_ = r.pipe.Close()
		_ = r.cmd.Wait() // always reports the SIGKILL
	}
}
