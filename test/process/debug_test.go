package process

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// runDebug runs flotilla-node debug on a directory.
func runDebug(t *testing.T, dir string, args ...string) result {
	t.Helper()
	return testcluster.Run(t, "", testcluster.Binary(t, "flotilla-node"),
		slices.Concat([]string{"debug"}, args, []string{"--data", dir})...)
}

func TestDebugReadsTheDirectoriesOfEachRelease(t *testing.T) {
	long(t)
	forEachRelease(t, func(t *testing.T, release string) {
		for _, end := range []string{"stopped", "killed"} {
			root := t.TempDir()
			unpack(t, filepath.Join(releasedDir, release, end, "data.tar.gz"), root)
			dir := filepath.Join(root, "n1")
			before, key := directoryContents(t, dir), storeKeyFlags(t, release+"/"+end)
			logged := `"user/150"`
			if release == previousRelease && end == "killed" {
				logged = "c/version" // the other ranges are dormant, and have no log
			}
			for line, want := range map[string]string{
				"check": "OK  n1", "ranges": "n1,n2,n3", "log --keys": logged, "keys user/150": `"user/150"`,
				"export " + filepath.Join(root, "backup"): "rows",
			} {
				r := runDebug(t, dir, append(strings.Fields(line), key...)...)
				if r.Code != 0 || r.Stderr != "" || !strings.Contains(r.Stdout, want) {
					t.Errorf("%s: %s: exit code %d, want %q:\n%.500s%s", end, line, r.Code, want, r.Stdout, r.Stderr)
				}
			}
			if end == "stopped" {
				sameLines(t, "keys", runDebug(t, dir, "keys", "--values", "-o", "json").Stdout,
					string(releasedFile(t, release, end, "keys.json")), "key", "value", "version")
			}
			if !maps.Equal(before, directoryContents(t, dir)) {
				t.Errorf("%s: the directory has changed", end)
			}
		}
	})
}

// The only node has a damaged table. Every other key, including the last write before the kill, is
// restored into a new cluster.
func TestTheExportOfADamagedNodeIsRestored(t *testing.T) {
	long(t)
	c := startCluster(t, 1, repairFlags)
	p := c.Nodes[0]
	c.fillTables(c.Open())
	runDebug(t, p.Data, "ranges").ExpectLine(t, 1, "stop the node first")
	c.eventually("kv", "put", "last", "write")
	p.Kill()
	corruptFile(p, "engine/*.sst")

	r := runDebug(t, p.Data, "check")
	r.ExpectLine(t, 7, "debug export")
	wantWords(t, r.Stdout, filepath.Base(largestFile(p, "engine/*.sst"))+" is damaged", `unreadable: ["cold/`, "in r2")
	backup := filepath.Join(t.TempDir(), "backup")
	if r = runDebug(t, p.Data, "export", backup); r.Code != 0 {
		t.Fatalf("exit code %d: %s", r.Code, r.Stderr)
	}
	wantWords(t, r.Stdout, `missing     ["cold/`, "unreadable", "PARTIAL")
	var rows int
	if _, err := fmt.Sscanf(r.Stdout[strings.Index(r.Stdout, "PARTIAL"):], "PARTIAL %d", &rows); err != nil ||
		rows < coldKeys-20 {
		t.Fatalf("one bad block has left %d rows (%v)", rows, err)
	}

	fresh := startCluster(t, 1, repairFlags)
	fresh.Wrapper = []string{"env", "FLOTILLA_BACKUP=" + backup}
	if r = fresh.Flotilla("restore"); r.Code != 1 || !strings.Contains(r.Stderr, "INCOMPLETE") {
		t.Fatalf("restore: exit code %d: %s", r.Code, r.Stderr)
	}
	keys := fresh.Flotilla("kv", "scan", "--keys-only").Stdout
	if got := strings.Count(keys, "\n"); got != rows || !strings.Contains(keys, "last") {
		t.Errorf("%d of %d keys are restored; the last write: %v", got, rows, strings.Contains(keys, "last"))
	}
}
