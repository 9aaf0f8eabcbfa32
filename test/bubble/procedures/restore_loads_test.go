package procedures

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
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

func TestClosingAgainLeavesNoPrefixClosedWithoutAMarker(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1).withBackup()
		then := c.put("then", "a/1")
		c.put("later", "a/1")
		c.backUp()
		w.Separate(200*ms, w.Clients, c.Site)
		db, err := client.Open(w.t.Context(), []string{c.Endpoints()},
			append(c.Credentials(), w.Clients.Dialer())...)
		w.must(err)
		defer db.Close() //nolint:errcheck // the test has ended
		far := ops.Conn{Client: db, Timeout: time.Minute}
		for delay := 150 * ms; delay < time.Second; delay += 200 * ms { // between its requests
			c.interruptRestore(then)
			var closing sync.WaitGroup
			closing.Go(func() { _ = restore.CloseUnfinished(w.t.Context(), far) }) // may be superseded
			time.Sleep(delay)
			c.restore("--prefix a/ --abandon")
			closing.Wait()
			w.wantText(c.run("kv", "get", "a/1"), "later")
			c.backUp()
		}
	})
}

func TestNoBulkImportRunsWithoutAMarker(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1)
		mark := func(digest uint64, load func(context.Context) error) error {
			return restore.MarkImport(w.t.Context(), c.Client(), restore.Import{
				Digest: digest, Prefix: kv.UserKey(nil, nil), Keys: 1, Timeout: time.Minute,
				Note: func(string) {},
			}, load)
		}
		interrupt := func(context.Context) error { return errors.New("the load has run") }
		for digest := range uint64(7) {
			w.wantText(fmt.Sprint(mark(digest, interrupt)), "the load has run")
		}
		var running sync.WaitGroup
		var ended atomic.Bool
		running.Go(func() {
			_ = mark(7, func(context.Context) error {
				time.Sleep(5 * time.Second)
				ended.Store(true)
				return nil
			})
		})
		time.Sleep(time.Second)
		w.wantText(fmt.Sprint(mark(8, interrupt)), "the load has run")
		if !ended.Load() {
			t.Error("an import did not wait for a free marker")
		}
		running.Wait()
		w.wantText(fmt.Sprint(mark(9, interrupt)), "kv import --abandon")
		w.wantText(fmt.Sprint(mark(8, interrupt)), "the load has run")
	})
}

// noteless is a target that can refuse the notes of loads.
type noteless struct {
	target.Target
	refuses *atomic.Bool
}

func (n noteless) Put(ctx context.Context, name string, data []byte) error {
	if n.refuses.Load() && strings.HasPrefix(name, "note-load-") {
		return errors.New("the note is refused")
	}
	return n.Target.Put(ctx, name, data)
}

func TestTheLogWaitsForTheNoteOfALoad(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1).withBackup()
		store, err := target.OpenDir(c.dir)
		w.must(err)
		var refuses atomic.Bool
		backup, err := format.Open(w.t.Context(), noteless{store, &refuses}, nil)
		w.must(err)
		c.put("then", "a/1")
		running := c.Go("agent", nil, func(ctx context.Context, tool bubble.Tool) error {
			_, err := agent.Run(ctx, tool.Client, agent.Config{
				Backup: backup, Logger: tool.Logger, Retention: history.Retention{Keep: time.Hour},
			})
			return err
		})
		defer running.Kill()
		time.Sleep(10 * time.Second)
		refuses.Store(true)
		c.incompleteImport()
		inside := c.put("imported", "a/1")
		time.Sleep(10 * time.Second)
		w.wantText(c.restore("--prefix a/ --out -"), `"then"`)
		refuses.Store(false)
		time.Sleep(time.Minute)
		c.refuse("--prefix a/ --as b/ --at", inside, "add --salvage")
	})
}
