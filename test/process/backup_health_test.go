package process

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// awaitUnhealthy waits until health fails and names a cause.
func (r *restoreRig) awaitUnhealthy(cause string) {
	r.t.Helper()
	r.poll("health to say "+cause, func() error {
		if got := r.Flotilla("health"); got.Code != 10 || !strings.Contains(got.Stderr, cause) {
			return errors.New(got.Stdout + got.Stderr)
		}
		return nil
	})
}

func TestHealthFailsOnceACommandHasFoundAScheduledBackupUnrestorable(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.put("a", "v")
	r.ok("backup init")
	r.ok("backup run --once --every 12h")
	backup, aside := filepath.Join(r.dir, "backup"), filepath.Join(r.dir, "aside")
	parts, err := filepath.Glob(backup + "/*/part/*")
	r.check(err)
	for _, putBack := range []bool{true, false} {
		r.check(os.Rename(parts[0], aside))
		r.expect(1, "backup verify --cluster")
		r.expect(10, "health", "unrestorable")
		if putBack {
			r.check(os.Rename(aside, parts[0]))
			r.ok("backup verify --cluster")
		} else {
			r.ok("backup run --once", "new timeline")
		}
		r.ok("health")
	}
	r.expect(1, "backup verify --cluster") // only the old timeline is damaged
	r.ok("health")

	r.check(errors.Join(os.Remove(aside), os.Rename(backup, aside), os.Mkdir(backup, 0o700)))
	r.expect(1, "backup run --once", "no backup")
	r.expect(10, "health", "its last run failed")
	r.check(errors.Join(os.Remove(backup), os.Rename(aside, backup)))
	r.ok("backup run --once")
	r.ok("health")
}

func TestAnAgentDoesNotWriteIntoABackupThatReplacedItsOwn(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.put("a", "v")
	r.ok("backup init")
	r.ok("backup init --backup " + r.dir + "/new")
	agent := (&backedUp{r.cluster, r.Wrapper[1:]}).startAgent("--base-interval", "2s")
	r.awaitHold(agent)
	r.check(os.Rename(r.dir+"/new/backup.json", r.dir+"/backup/backup.json"))
	r.awaitUnhealthy("holds a new backup")
}

func TestAnInterruptedBulkImportShowsInHealthAndInRestores(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.ok("backup init")
	r.ok("kv put b/1 v")
	r.ok("backup run --once --every 1h")
	var input strings.Builder
	for i := range 3000 {
		fmt.Fprintf(&input, "a/%04d\t%01000d\n", i, i)
	}
	file := filepath.Join(r.dir, "input.tsv")
	r.check(os.WriteFile(file, []byte(input.String()), 0o600))
	// The first ingest is the dry run that checks the size of the values.
	trial := interruptTrial{cluster: r.cluster, args: []string{"kv", "import", "--bulk", file}}
	if steps, killed := trial.runUntil(t, "ingest-2"); !killed || !slices.Contains(steps, "BackupRecords-1") {
		t.Fatalf("the import's steps were %v", steps)
	}
	r.ok("backup run --once")
	next := startRestoreRig(t, r.dir)
	next.expect(1, "restore --out "+os.DevNull, "INCOMPLETE")
	next.expect(1, "restore --dry-run", "incomplete")
	next.expect(1, "restore --salvage", "INCOMPLETE", "bulk import was unfinished", "flotilla restore --abandon")
	next.expect(4, "restore", "not empty")
	// It blocks neither other restores nor backups, and they do not hide it.
	next.ok("restore --prefix b/ --as c/")
	next.ok("backup init --backup " + r.dir + "/next")
	next.ok("backup run --once --backup " + r.dir + "/next")
	next.awaitUnhealthy("has ended, but its data is incomplete")
	r.awaitUnhealthy(`the bulk import of 3000 records with the prefix "a/" was interrupted`)
	r.ok("kv import --abandon", "abandoned the bulk import")
	r.ok("health")
	r.expect(3, "kv import --abandon")
	r.ok("kv import --bulk " + file)
	r.ok("backup run --once")
	next.ok("restore --replace --skip-backup-check", "OK  restored")
	next.ok("health")
}
