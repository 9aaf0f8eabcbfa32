package main

import (
	"os"
	"strings"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// ownCgroup returns this process's cgroup, ready for children that use the controller.
func (b *bench) ownCgroup(controller string) testcluster.Cgroup {
	own, err := testcluster.OwnCgroup(b, controller)
	b.mustControl(err)
	return own
}

func (b *bench) mustControl(err error) {
	if err != nil {
		b.Fatalf("cannot set up cgroups: %v; this benchmark needs write access to its own cgroup (root with cgroup v1), and with v2 it must be that cgroup's only process: go build -o bin/bench ./test/bench && systemd-run --user --scope -p Delegate=yes bin/bench %s", err, strings.Join(os.Args[1:], " "))
	}
}
