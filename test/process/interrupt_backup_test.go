package process

import (
	"fmt"
	"strings"
	"testing"
)

// interruptBaseBackup takes the first base backup of a new location.
func interruptBaseBackup(t *testing.T) func(*testing.T) interruptTrial {
	c := startCluster(t, 1)
	c.wantCode(0, "etcd", "create", "orders", "--quota", "1GiB") // a second part
	writes := 0
	return func(t *testing.T) interruptTrial {
		where := "--backup=" + t.TempDir()
		tr := interruptTrial{
			cluster: c, args: []string{"backup", "run", "--once", where}, unfinished: "base backup is unfinished",
		}
		succeed := func(args ...string) string {
			t.Helper()
			r := tr.flotilla(t, args...)
			if r.Code != 0 {
				t.Fatalf("%v: %+v", args, r)
			}
			return r.Stdout
		}
		if writes > 0 {
			succeed("backup", "stop") // that of the previous trial
		}
		write := func() {
			writes++
			succeed("kv", "put", fmt.Sprint("k", writes%3), fmt.Sprint(writes))
		}
		write()
		succeed("backup", "init", "--no-encryption", where)
		tr.beforeRepeat, tr.afterKill = write, func(result) { write() }
		tr.check = func() error {
			got, want := tr.flotilla(t, "restore", "--out", "-", where), succeed("kv", "export")
			if got.Code != 0 || got.Stdout != want {
				return fmt.Errorf("the restore returned %+v, want %q", got, want)
			}
			if out := succeed("backup", "verify", "--cluster", where); strings.Contains(out, "not part of") {
				return fmt.Errorf("the backup has unknown objects: %s", out)
			}
			return nil
		}
		return tr
	}
}
