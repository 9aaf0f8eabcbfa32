package testcluster

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// CPUPeriod is the CFS period. A throttled node pauses for the rest of a period, which must be far
// shorter than the interval between support messages.
const CPUPeriod = 20 * time.Millisecond

// MinQuota is the kernel's minimum quota of 1 ms per period, in cores.
const MinQuota = float64(time.Millisecond) / float64(CPUPeriod)

// Cgroup is a control group of one controller.
type Cgroup struct {
	dir string
	v2  bool
}

// findCgroup returns a process's cgroup, given the contents of /proc/PID/cgroup. A version 1
// hierarchy takes precedence, because a controller that is bound to it is missing from version 2.
func findCgroup(membership, controller string) (c Cgroup, found bool) {
	const mount = "/sys/fs/cgroup"
	for line := range strings.Lines(membership) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, path, ok := strings.Cut(rest, ":")
		switch {
		case slices.Contains(strings.Split(controllers, ","), controller):
			return Cgroup{dir: filepath.Join(mount, controller, path)}, true
		case ok && controllers == "":
			c, found = Cgroup{dir: filepath.Join(mount, path), v2: true}, true
		}
	}
	return c, found
}

// OwnCgroup returns this process's cgroup, ready for children that use the controller.
func OwnCgroup(t testing.TB, controller string) (Cgroup, error) {
	membership, _ := os.ReadFile("/proc/self/cgroup")
	own, found := findCgroup(string(membership), controller)
	if !found {
		return own, fmt.Errorf("this system has no %s cgroup controller", controller)
	}
	const delegated = "cgroup.subtree_control"
	leaf, err := own.child(t, "main") // also checks the permission early
	if err != nil || !own.v2 || slices.Contains(strings.Fields(own.read(delegated)), controller) {
		return own, err
	}
	// Version 2 passes a controller to the children only if the parent has no processes.
	pid := os.Getpid()
	if err := leaf.write("cgroup.procs", pid); err != nil {
		return own, err
	}
	t.Cleanup(func() {
		_, _ = own.write(delegated, "-"+controller), own.write("cgroup.procs", pid)
	})
	return own, own.write(delegated, "+"+controller)
}

// child creates a cgroup, and removes it when the test ends.
func (c Cgroup) child(t testing.TB, name string) (Cgroup, error) {
	c.dir = filepath.Join(c.dir, fmt.Sprintf("flotilla-%d-%s", os.Getpid(), name))
	if err := os.Mkdir(c.dir, 0o755); err != nil {
		return c, err
	}
	t.Cleanup(func() {
		if err := os.Remove(c.dir); err != nil {
			t.Logf("%v", err)
		}
	})
	return c, nil
}

// Confine makes a node start in a new child of c, which it returns.
func (c Cgroup) Confine(t testing.TB, n *Node) Cgroup {
	child, err := c.child(t, fmt.Sprint("n", n.ID))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(n.Kill) // only an empty cgroup can be removed
	n.Wrapper = []string{"sh", "-c", `echo $$ >"$0/cgroup.procs" && exec "$@"`, child.dir}
	return child
}

func (c Cgroup) write(file string, value any) error {
	f, err := os.OpenFile(filepath.Join(c.dir, file), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = fmt.Fprint(f, value)
	return errors.Join(err, f.Close())
}

// read returns the contents of a file, or "" if it is unreadable.
func (c Cgroup) read(file string) string {
	text, _ := os.ReadFile(filepath.Join(c.dir, file))
	return string(text)
}

// LimitCPU sets the CPU quota. Zero cores removes it.
func (c Cgroup) LimitCPU(cores float64) error {
	period := CPUPeriod.Microseconds()
	quota := fmt.Sprintf("%.0f", cores*float64(period))
	switch {
	case cores == 0 && c.v2:
		return c.write("cpu.max", "max")
	case cores == 0:
		return c.write("cpu.cfs_quota_us", -1)
	case c.v2:
		return c.write("cpu.max", fmt.Sprintf("%s %d", quota, period))
	}
	return errors.Join(c.write("cpu.cfs_period_us", period), c.write("cpu.cfs_quota_us", quota))
}

// LimitMemory limits the memory, including the page cache, and disables swapping.
func (c Cgroup) LimitMemory(bytes int) error {
	limit, swap := "memory.limit_in_bytes", "memory.swappiness"
	if c.v2 {
		limit, swap = "memory.max", "memory.swap.max"
	}
	if err := c.write(swap, 0); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return c.write(limit, bytes)
}

// Kills returns the number of processes that were killed for lack of memory.
func (c Cgroup) Kills() (int, error) {
	file := "memory.oom_control"
	if c.v2 {
		file = "memory.events"
	}
	for line := range strings.Lines(c.read(file)) {
		if n, ok := strings.CutPrefix(line, "oom_kill "); ok {
			return strconv.Atoi(strings.TrimSpace(n))
		}
	}
	return 0, fmt.Errorf("%s has no oom_kill counter", filepath.Join(c.dir, file))
}
