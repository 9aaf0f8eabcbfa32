package backupcmd

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

func TestDamageHidesNoIntactObject(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	_, err := o.backup.WriteLog(t.Context(), 1, o.after(60), o.after(90),
		rows.FromSlice([]rows.Row{{Key: []byte(" user/8"), Timestamp: o.after(70)}}))
	o.check(err)
	restore := "restore --prefix user/ --out " + filepath.Join(t.TempDir(), "out")
	o.check(os.Remove(filepath.Join(o.dir, format.ConfigName)))
	o.expect(0, restore+" --salvage", "OK  wrote", "1 key", "backup.json is missing")
	o.expect(0, "ls", "2026-05-01", "--repair")

	o.check(os.Truncate(filepath.Join(o.dir, o.log.String()), 10))
	before := fmt.Sprint("--at ", uint64(o.start))
	o.expect(1, restore, o.log.String(), before, "--salvage")
	o.expect(1, "verify", o.log.String(), "backup.json", before)
	o.expect(1, "history user/7", "Ada", "may be incomplete")
	o.expect(1, "history --prefix user/", "cannot tell")
	o.expect(1, restore+" --salvage", "INCOMPLETE  wrote", "2 keys",
		`missing  keys from "user/" before "user0": any writes and deletions between 2026-05-01T09:30:00.500`)
	o.expect(1, restore+" --salvage -o json", `"kind":"keys","start_hex":"757365722f"`)
}

func TestAMomentInsideADeletionIsReported(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	var log []rows.Row
	for i := range int64(6) {
		key := fmt.Append(nil, " a/", i)
		log = append(log, rows.Row{Key: key, Deleted: true, Timestamp: o.after(70 + i/2)},
			rows.Row{Key: key, Timestamp: o.after(61)})
	}
	_, err := o.backup.WriteLog(t.Context(), 1, o.after(60), o.after(90), rows.FromSlice(log))
	o.check(err)
	before := fmt.Sprint("--at ", uint64(o.after(70)-1))
	o.expect(0, "history --prefix a/", `"a/0"`, `"a/5"`, before)
	o.expect(3, "history --prefix b/", "no deletion")
	o.expect(0, "restore --prefix a/ --out - "+before, ": 6 keys")
	for _, scope := range []string{"", "--prefix a/"} {
		o.expect(0, fmt.Sprintf("restore %s --out - --at %d", scope, o.after(72)-1),
			"warning  this moment is inside a deletion of 6 keys", before)
	}
	o.expect(2, "restore --prefix a/ --undelete", "needs --prefix, and --at")
	o.expect(2, "restore --prefix a/ --undelete --replace "+before, "cannot be combined")
}

// addTimeline starts a timeline with a base backup, and returns its part.
func (o *offlineBackup) addTimeline(at hlc.Timestamp) format.Object {
	parts, err := o.backup.WriteParts(o.t.Context(), format.Timeline(at), format.AllKeys(), at,
		rows.FromSlice([]rows.Row{{Key: []byte(" user/9"), Timestamp: at}}))
	o.check(err)
	_, err = o.backup.WriteBase(o.t.Context(), format.Timeline(at), parts)
	o.check(err)
	return parts[0].Object
}

func TestADamagedTimelineNamesThePreviousOne(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	o.check(os.Remove(filepath.Join(o.dir, o.addTimeline(o.after(100)).String())))
	previous := fmt.Sprint("--at ", uint64(o.after(60)))
	o.expect(1, "restore --out -", previous)
	o.expect(1, "restore --out - --salvage", previous)
	o.expect(0, "restore --out - "+previous)
}

func TestVerifyFailsForTwoHistories(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	o.addTimeline(o.after(30))
	o.expect(1, "verify", "two histories")
	o.expect(0, "verify --timeline 0000000000000001", "OK")
}
