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

func TestHistoryFailsIfItsListMayBeIncomplete(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	o.addTimeline(o.after(100))
	since := fmt.Sprint("--since ", uint64(o.after(100)))
	o.expect(1, "history user/7", "Ada", "may be incomplete", since)
	o.expect(1, "history --prefix user/", `"user/7"`, "may be incomplete", since)
	o.expect(1, "history user/8", "cannot tell")
	o.expect(1, "history --prefix b/", "cannot tell")
	o.expect(0, "history user/9 "+since)
	o.expect(0, "history user/9 --limit 1")
	o.expect(3, "history --prefix user/ "+since)

	o = newOfflineBackup(t)
	_, err := o.backup.WriteLog(t.Context(), 1, o.after(70), o.after(90), rows.FromSlice(nil))
	o.check(err)
	o.expect(1, "history --prefix user/", `"user/7"`, "may be incomplete", "is missing")
}

func TestALatestStateThatMayBeOutdatedNeedsItsMoment(t *testing.T) {
	t.Parallel()
	for cause, change := range map[string]func(*offlineBackup) error{
		"has taken over": func(o *offlineBackup) error {
			return o.backup.WritePromotion(t.Context(), 1, o.after(50))
		},
		"has become a standby": func(o *offlineBackup) error {
			return o.backup.WriteNote(t.Context(), format.Overwrite{Timeline: 1, End: o.after(60)})
		},
		"after a gap": func(o *offlineBackup) error {
			from := o.after(100)
			_, err := o.backup.WriteLog(t.Context(), format.Timeline(from), from, from+1, rows.FromSlice(nil))
			return err
		},
	} {
		o := newOfflineBackup(t)
		o.check(change(o))
		at := fmt.Sprint("--at ", uint64(o.after(60)))
		o.expect(4, "restore --out -", cause, at)
		o.expect(0, "restore --out - "+at, "OK  wrote the native keys")
	}
}

func TestAMomentThatFailedItsVerificationIsIncomplete(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	parts, err := o.backup.WriteParts(t.Context(), 1, format.AllKeys(), o.after(30), rows.FromSlice(nil))
	o.check(err)
	base, err := o.backup.WriteBase(t.Context(), 1, parts)
	o.check(err)
	mark := format.Mark{Base: base.Name, State: format.Mismatched, At: o.after(60)}
	o.check(o.backup.WriteMark(t.Context(), mark))
	o.expect(1, "restore --out -", "INCOMPLETE", "differed from the log")
	o.expect(1, fmt.Sprint("restore --out - --at ", uint64(o.after(10))), "INCOMPLETE")
	o.expect(0, fmt.Sprint("restore --out - --at ", uint64(o.start)))
}
