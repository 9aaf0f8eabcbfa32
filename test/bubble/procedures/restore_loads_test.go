package procedures

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// incompleteImport leaves the prefix a/ open, with the marker of a load that never ended.
func (b backedUp) incompleteImport() {
	im := restore.Import{Prefix: kv.UserKey(nil, []byte("a/")), Keys: 2, Timeout: time.Minute}
	err := restore.MarkImport(b.t.Context(), b.Client(), im,
		func(context.Context) error { return errors.New("interrupted") })
	b.wantText(fmt.Sprint(err), "interrupted")
}

func TestOnlyASalvageServesTheDataOfAnUnfinishedLoad(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1).withBackup()
		then := c.put("then", "a/1")
		c.incompleteImport()
		inside := c.put("imported", "a/1")
		c.backUp()
		for _, flags := range []string{"--prefix a/ --as b/", "--replace --skip-backup-check", "--replace --dry-run"} {
			c.refuse(flags+" --at", inside, "add --salvage")
		}
		w.wantText(c.get("b/1"), "not found")

		w.step("a later restore takes over the import's marker, but had not closed the prefix then")
		time.Sleep(time.Second)
		finish := c.interruptRestore(then)
		closed := c.put("served", "c")
		finish()
		c.backUp()
		c.refuse("--prefix a/ --out - --at", closed, "half restored")
		c.refuse("--prefix a/ --out - --at", inside, "the restored data is incomplete")
		c.refuse("--prefix a/ --as b/ --salvage --at", inside, "the restored data is incomplete")
		w.wantText(c.get("b/1"), "imported")
	})
}

func TestRecoveringARangeKeepsAHalfRestoredPrefixClosed(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 3).withBackup()
		survivor, lost := c.Nodes[0], slices.Clone(c.Nodes[1:])
		then := c.put("then", "a/1")
		c.put("later", "a/1")
		c.backUp()
		others := []bubble.Place{lost[0], lost[1], c.Tools, w.Clients}
		o := restore.Options{Scope: restore.Scope{Prefix: "a/"}, Replace: true, At: hlc.Timestamp(then)}
		err := c.restoreUntil(o, func(p restore.Progress) bool {
			if p.Step == "closing the prefix" { // the survivor gets only the marker
				time.Sleep(time.Second)
				w.Cut(survivor, others...)
			}
			return isLoading(p)
		})
		w.wantText(fmt.Sprint(err), "run the same command again")
		for _, n := range lost {
			c.Remove(n)
		}
		w.Heal(survivor, others...)
		time.Sleep(15 * time.Second) // until it has noticed
		c.run("ranges", "recover", "--all", "--keep", "n1", "--gone", "n2,n3", "--save", w.t.TempDir())
		w.wantText(c.get("a/1"), "being restored")
		c.restore("--prefix a/ --abandon")
		w.wantText(c.get("a/1"), "later")
	})
}
