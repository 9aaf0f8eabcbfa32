package backupcmd

import (
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
)

func TestListOmitsAPeriodThatLacksAPart(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	parts, err := o.backup.Parts(t.Context(), 1)
	o.check(err)
	o.check(o.backup.Target().Delete(t.Context(), parts[0].String()))
	o.expect(0, "ls -o json", `"intervals":[]`, parts[0].String()+" is missing")
}

func TestListNamesTheFlagThatChoosesAHistory(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	o.check(o.backup.WriteNote(t.Context(), format.Fork{Timeline: 1, Agreed: o.start, End: o.log.To}))
	o.expect(0, "ls", "two histories", "--timeline 0000000000000001")
	o.expect(0, "ls --timeline 0000000000000001", "09:31:00")
	o.expect(2, "ls --timeline 2", "choose one of [0000000000000001]")
}
