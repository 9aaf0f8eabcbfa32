package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// cpuPeriod is the CFS period. A throttled node pauses for the rest of a period, which must be far
// shorter than the interval between support messages.
const cpuPeriod = 20 * time.Millisecond

// minQuota is the kernel's minimum quota of 1 ms per period, in cores.
const minQuota = float64(time.Millisecond) / float64(cpuPeriod)

// cgroup is a control group of one controller.
type cgroup struct {
	dir string
	v2  bool
}

// findCgroup returns a process's cgroup, given the contents of /proc/PID/cgroup. A version 1
// hierarchy takes precedence, because a controller that is bound to it is missing from version 2.
func findCgroup(membership, controller string) (c cgroup, found bool) {
	const mount = "/sys/fs/cgroup"
	for line := range strings.Lines(membership) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, path, ok := strings.Cut(rest, ":")
		switch {
		case slices.Contains(split(controllers), controller):
			return cgroup{dir: filepath.Join(mount, controller, path)}, true
		case ok && controllers == "":
			c, found = cgroup{dir: filepath.Join(mount, path), v2: true}, true
		}
	}
	return c, found
}

// ownCgroup returns this process's cgroup, ready for children that use the controller.
func (b *bench) ownCgroup(controller string) cgroup {
	membership, _ := os.ReadFile("/proc/self/cgroup")
	own, found := findCgroup(string(membership), controller)
	if !found {
		b.Fatalf("this benchmark needs Linux with the %s cgroup controller", controller)
	}
	const delegated = "cgroup.subtree_control"
	leaf, pid := b.childCgroup(own, "main"), os.Getpid() // also checks the permission early
	if own.v2 && !slices.Contains(strings.Fields(own.read(delegated)), controller) {
		// Version 2 passes a controller to the children only if the parent has no processes.
		b.mustControl(leaf.write("cgroup.procs", pid))
		b.Cleanup(func() {
			_, _ = own.write(delegated, "-"+controller), own.write("cgroup.procs", pid)
		})
		b.mustControl(own.write(delegated, "+"+controller))
	}
	return own
}

// childCgroup creates a cgroup, and removes it when the section ends.
func (b *bench) childCgroup(parent cgroup, name string) cgroup {
	name = fmt.Sprintf("flotilla-bench-%d-%s", os.Getpid(), name)
	c := cgroup{dir: filepath.Join(parent.dir, name), v2: parent.v2}
	b.mustControl(os.Mkdir(c.dir, 0o755))
	b.Cleanup(func() {
		if err := os.Remove(c.dir); err != nil {
			b.Logf("%v", err)
		}
	})
	return c
}

// confine makes a node start in a new child of parent.
func (b *bench) confine(parent cgroup, n *testcluster.Node) cgroup {
	c := b.childCgroup(parent, fmt.Sprint("n", n.ID))
	b.Cleanup(n.Kill) // only an empty cgroup can be removed
	n.Wrapper = []string{"sh", "-c", `echo $$ >"$0/cgroup.procs" && exec "$@"`, c.dir}
	return c
}

func (b *bench) mustControl(err error) {
	if err != nil {
		b.Fatalf("cannot set up cgroups: %v; this benchmark needs write access to its own cgroup (root with cgroup v1), and with v2 it must be that cgroup's only process: go build -o bin/bench ./test/bench && systemd-run --user --scope -p Delegate=yes bin/bench %s", err, strings.Join(os.Args[1:], " "))
	}
}

func (c cgroup) write(file string, value any) error {
	f, err := os.OpenFile(filepath.Join(c.dir, file), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = fmt.Fprint(f, value)
	return errors.Join(err, f.Close())
}

// read returns the contents of a file, or "" if it is unreadable.
func (c cgroup) read(file string) string {
	text, _ := os.ReadFile(filepath.Join(c.dir, file))
	return string(text)
}

// limitCPU sets the CPU quota. Zero cores removes it.
func (c cgroup) limitCPU(cores float64) error {
	period := cpuPeriod.Microseconds()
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

// limitMemory limits the memory, including the page cache, and disables swapping.
func (c cgroup) limitMemory(bytes int) error {
	limit, swap := "memory.limit_in_bytes", "memory.swappiness"
	if c.v2 {
		limit, swap = "memory.max", "memory.swap.max"
	}
	if err := c.write(swap, 0); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return c.write(limit, bytes)
}

// kills returns the number of processes that were killed for lack of memory.
func (c cgroup) kills() (int, error) {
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
