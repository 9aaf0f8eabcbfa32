package testcluster

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestFindCgroup(t *testing.T) {
	for membership, want := range map[string]Cgroup{
		"0::/a/b\n": {"/sys/fs/cgroup/a/b", true},
		"0::/a\n3:cpuset:/b\n2:cpu,cpuacct:/c:d\n": {"/sys/fs/cgroup/cpu/c:d", false},
		"3:cpuset:/b\n": {},
		"":              {},
	} {
		if got, found := findCgroup(membership, "cpu"); got != want || found != (want != Cgroup{}) {
			t.Errorf("%q: got %+v, %v", membership, got, found)
		}
	}
}

func TestCgroupFilesOfBothVersions(t *testing.T) {
	for v2, want := range map[bool]map[string]string{
		false: {"cpu.cfs_period_us": "20000", "cpu.cfs_quota_us": "3000", "memory.limit_in_bytes": "4096"},
		true:  {"cpu.max": "3000 20000", "memory.max": "4096"},
	} {
		c := Cgroup{t.TempDir(), v2}
		create := func(file, text string) {
			if err := os.WriteFile(filepath.Join(c.dir, file), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		for file := range want {
			create(file, "")
		}
		events := map[bool]string{false: "memory.oom_control", true: "memory.events"}[v2]
		create(events, "oom_kill_disable 0\noom 5\noom_kill 2\n")
		kills, err := c.Kills()
		if errs := []error{err, c.LimitCPU(0.15), c.LimitMemory(4096)}; kills != 2 ||
			slices.ContainsFunc(errs, func(err error) bool { return err != nil }) {
			t.Errorf("v2 %v: %d kills, errors %v", v2, kills, errs)
		}
		for file, value := range want {
			if got := c.read(file); got != value {
				t.Errorf("%s holds %q, want %q", file, got, value)
			}
		}
	}
}
