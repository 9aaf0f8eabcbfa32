package procedures

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// backedUp is a cluster with a backup in a directory.
type backedUp struct {
	cluster
	dir string
}

func (c cluster) withBackup() backedUp {
	b := backedUp{c, filepath.Join(c.t.TempDir(), "backup")}
	b.run("backup", "init", b.flag(), "--no-encryption")
	b.backUp()
	return b
}

func (b backedUp) flag() string { return "--backup=" + b.dir }

func (b backedUp) backUp() { b.run("backup", "run", b.flag(), "--once", "--every", "1h") }

func (b backedUp) restore(flags ...any) string {
	b.t.Helper()
	return b.run(append([]string{"restore", b.flag()}, strings.Fields(fmt.Sprintln(flags...))...)...)
}

// refuse runs a restore that must fail with the given words.
func (b backedUp) refuse(flags string, moment uint64, words string) {
	b.t.Helper()
	args := append([]string{"restore", b.flag()}, strings.Fields(fmt.Sprintln(flags, moment))...)
	b.wantText(fmt.Sprint(b.start(args...).Wait()), words)
}

// restoreUntil runs a restore, and calls at for each step until it returns true, which cancels it.
func (b backedUp) restoreUntil(o restore.Options, at func(restore.Progress) bool) error {
	return b.Go("restore", nil, func(ctx context.Context, tool bubble.Tool) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		o.Progress = func(p restore.Progress) {
			if ctx.Err() == nil && at(p) {
				cancel()
			}
		}
		store, err := target.OpenDir(b.dir)
		if err != nil {
			return err
		}
		backup, err := format.Open(ctx, store, nil)
		if err == nil {
			_, err = restore.Run(ctx, tool.Client, backup, o)
		}
		return err
	}).Wait()
}

func (c cluster) put(value string, keys ...string) (last uint64) {
	c.t.Helper()
	for _, key := range keys {
		v, err := c.Client().Put(c.t.Context(), []byte(key), []byte(value))
		c.must(err)
		last = uint64(v)
	}
	return last
}

// get returns the value of a key, or the error.
func (c cluster) get(key string, options ...client.GetOption) string {
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Second)
	defer cancel()
	got, err := c.Client().Get(ctx, []byte(key), options...)
	if err != nil {
		return err.Error()
	}
	return string(got.Value)
}

func (w *world) wantText(got string, parts ...string) {
	w.t.Helper()
	for _, part := range parts {
		if !strings.Contains(got, part) {
			w.t.Errorf("%q is missing in:\n%s", part, got)
		}
	}
}

func isLoading(p restore.Progress) bool { return p.Step == "restoring" }

func TestAnInterruptedRestoreKeepsItsClientsAway(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1).withBackup()
		c.run("ranges", "split", "--at", "a/2")
		then := c.put("then", "a/1", "a/2", "b")
		for _, scope := range []struct{ prefix, flag, refusal string }{
			{"a/", "--prefix=a/", `the prefix "a/" refuses reads and writes while it is being restored`},
			{"", "", "offline (it is being restored)"},
		} {
			before := c.put("later", "a/1", "a/2")
			c.backUp()
			o := restore.Options{
				Scope: restore.Scope{Prefix: scope.prefix}, Replace: true,
				At: hlc.Timestamp(then), AtText: fmt.Sprint(then),
			}
			w.wantText(fmt.Sprint(c.restoreUntil(o, isLoading)), "run the same command again")
			w.wantText(c.get("a/1"), scope.refusal)
			w.wantText(c.output("kv", "put", "a/3", "lost", "--timeout", "1s"), scope.refusal)
			w.wantText(c.output("kv", "export", "--timeout", "1s"), scope.refusal)
			var inside uint64
			if scope.prefix != "" {
				inside = c.put("served", "b")
				c.run("mode", "read-only")
				c.run("mode", "read-write")
				w.wantText(c.get("a/2"), scope.refusal)
				w.wantText(c.output("status"), "the prefix is closed to clients")
				c.backUp()
			}
			w.wantText(c.restore(scope.flag, "--replace --at", then), "resuming")
			w.wantText(c.get("a/1")+c.get("a/2"), "thenthen")
			c.awaitHealth()
			if scope.prefix != "" {
				w.wantText(c.get("a/1", client.AtVersion(client.Version(before))), "later")
				w.wantText(c.get("a/1", client.AtVersion(client.Version(inside))), "were being restored")
				c.backUp()
				dryRun := []string{"restore", c.flag(), "--replace", "--dry-run", "--at", fmt.Sprint(inside), "--prefix"}
				w.wantText(fmt.Sprint(c.start(append(dryRun, "a/")...).Wait()), "exited with 1", "half restored")
				salvage := c.start(append(dryRun, "a/", "--salvage")...)
				w.wantText(fmt.Sprint(salvage.Wait()), "exited with 1", "was unfinished")
				c.run(append(dryRun, "b")...)
				c.restore("--prefix a/ --replace --dry-run --at", before)
			}
		}
	})
}

func TestARestoreOfAPrefixCanBeRefusedAbandonedOrSuperseded(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1).withBackup()
		c.put("saved", "a/1", "x/1")
		c.backUp()
		o := restore.Options{Scope: restore.Scope{Prefix: "a/", As: "x/copy/"}}

		w.step("a client writes after the first checks")
		err := c.restoreUntil(o, func(p restore.Progress) bool {
			if p.Step == "closing the prefix" {
				_, _ = c.Client().Put(w.t.Context(), []byte("x/copy/1"), []byte("acknowledged"))
			}
			return false
		})
		if !errors.Is(err, client.ErrConflict) {
			w.t.Errorf("the restore returned %v", err)
		}
		w.wantText(c.get("x/copy/1"), "acknowledged")
		c.awaitHealth()

		o.Replace = true
		for _, end := range []string{
			"--abandon --prefix x/copy/", "--replace --prefix x/", "--replace --skip-backup-check",
		} {
			w.step(end)
			w.wantText(fmt.Sprint(c.restoreUntil(o, isLoading)), "run the same command again")
			w.wantText(c.get("x/copy/1"), "being restored")
			c.restore(end)
			c.put("reopened", "x/copy/1")
			c.awaitHealth()
		}
	})
}

func TestARestoreOfAPrefixBeforeTheUpgradeIsFinalized(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1, func(c *server.Config) { c.Newest = version.ClosedSpans - 1 }).withBackup()
		then := c.put("then", "a/1", "a/2")
		c.run("kv", "del", "a/1")
		c.put("later", "a/2")
		c.backUp()
		w.wantText(c.output("restore", c.flag(), "--prefix", "a/", "--replace"), "upgrade finalize", "mode offline")
		c.restore("--prefix a/ --undelete --at", then)
		w.wantText(c.get("a/1")+c.get("a/2"), "thenlater")
		c.run("mode", "offline")
		o := restore.Options{
			Scope: restore.Scope{Prefix: "a/"}, Replace: true, At: hlc.Timestamp(then), AtText: fmt.Sprint(then),
		}
		w.wantText(fmt.Sprint(c.restoreUntil(o, isLoading)), "run the same command again")
		w.wantText(c.output("restore", c.flag(), "--prefix", "a/", "--as", "b/"), "holds the cluster offline")
		w.wantText(c.output("mode", "read-write"), "a restore is unfinished")
		c.restore("--prefix a/ --replace --at", then)
		c.run("mode", "read-write")
		w.wantText(c.get("a/1")+c.get("a/2"), "thenthen")
	})
}

func TestAPromotionKeepsAHalfRestoredPrefixClosed(t *testing.T) {
	at(t, 0, func(w *world) {
		a := w.cluster("a", 1).withBackup()
		then := a.put("then", "a/1", "b")
		a.put("later", "a/1")
		a.backUp()
		o := restore.Options{Scope: restore.Scope{Prefix: "a/"}, Replace: true, At: hlc.Timestamp(then)}
		w.wantText(fmt.Sprint(a.restoreUntil(o, isLoading)), "run the same command again")
		a.put("served", "b")
		a.backUp()
		b := backedUp{w.cluster("b", 1), a.dir}
		standby := b.start("standby", "run", b.flag())
		for b.Mode().GetStandby().GetApplied() == 0 {
			if time.Sleep(time.Second); !standby.Running() || time.Since(w.began) > time.Minute {
				w.t.Fatalf("the standby has no copy:\n%s", standby.Log())
			}
		}
		w.wantText(b.run("standby", "promote", b.flag(), "--apply"), "half restored")
		w.wantText(b.get("a/1")+b.get("b"), "being restored", "served")
		b.restore("--prefix a/ --replace --at", then)
		w.wantText(b.get("a/1"), "then")
	})
}

func TestOnlyAFullRestoreTouchesLocks(t *testing.T) {
	at(t, 0, func(w *world) {
		c, ctx := w.cluster("a", 1).withBackup(), w.t.Context()
		session, err := c.Client().NewSession(ctx, time.Minute)
		w.must(err)
		lock := func(name string) *recipes.Held {
			held, err := recipes.NewMutex(c.Client(), []byte(name)).Lock(ctx, session)
			w.must(err)
			return held
		}
		released := lock("a/released")
		then := c.put("then", "a/1")
		w.must(released.Unlock(ctx))
		held := lock("a/held")
		c.run("kv", "del", "a/1")
		c.backUp()
		for _, how := range []string{"--undelete", "--replace", "--as b/"} {
			c.restore("--prefix a/ --at", then, how)
			if list := c.run("locks"); strings.Contains(list, "released") || !strings.Contains(list, "a/held") {
				w.t.Errorf("after %s, the locks are:\n%s", how, list)
			}
		}
		w.must(held.Unlock(ctx))
		if file := c.restore("--out - --at", then); strings.Contains(file, "released") {
			w.t.Errorf("the file has the keys of a lock:\n%s", file)
		}
		c.restore("--replace --skip-backup-check --at", then)
		w.wantText(c.run("locks"), "a/released")
		if keys := c.run("kv", "scan"); strings.Contains(keys, "released") {
			w.t.Errorf("the keys of a lock have become data:\n%s", keys)
		}
	})
}

func TestAKeyThatALockHasDisplacedMakesARestoreIncomplete(t *testing.T) {
	at(t, 0, func(w *world) {
		c, ctx := w.cluster("a", 1).withBackup(), w.t.Context()
		then := c.put("then", "a/1", "a/job/line")
		c.run("kv", "del", "--prefix", "a/")
		session, err := c.Client().NewSession(ctx, time.Minute)
		w.must(err)
		_, err = recipes.NewMutex(c.Client(), []byte("a/job")).Lock(ctx, session)
		w.must(err)
		c.backUp()
		c.refuse("--prefix a/ --replace --at", then, "the restored data is incomplete")
		c.restore("--prefix a/ --abandon")
		c.restore("--prefix a/ --as b/ --at", then)
		w.wantText(c.get("b/job/line"), "then")
	})
}

func TestARecoveryServesNoClientBeforeItsWriteBack(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 3).withBackup()
		survivor, lost := c.Nodes[0], slices.Clone(c.Nodes[1:])
		others := []bubble.Place{lost[0], lost[1], c.Tools, w.Clients}
		w.Cut(survivor, others...)
		c.put("only in the backup", "missed")
		c.backUp()
		for _, n := range lost {
			c.Remove(n)
		}
		w.Heal(survivor, others...)
		time.Sleep(15 * time.Second) // until it has noticed
		command := []string{"recover", "--gone", "n2,n3", c.flag(), "--save", w.t.TempDir()}
		plan := regexp.MustCompile(`--apply \w+`).FindString(c.run(command...))
		c.Separate(10*ms, c.Site, c.Tools) // gives the reader time between the steps
		recovery := c.start(append(command, strings.Fields(plan)...)...)
		for ; recovery.Running(); time.Sleep(5 * ms) {
			if got := c.get("missed"); strings.Contains(got, "not found") {
				w.t.Fatalf("during the recovery: %s", got)
			}
		}
		w.must(recovery.Wait())
		w.wantText(c.get("missed"), "only in the backup")
		c.put("reopened", "missed")
	})
}

// interruptRestore leaves the prefix a/ closed, and returns the function that finishes its restore.
func (b backedUp) interruptRestore(then uint64) (finish func()) {
	b.backUp()
	o := restore.Options{
		Scope: restore.Scope{Prefix: "a/"}, Replace: true, At: hlc.Timestamp(then), AtText: fmt.Sprint(then),
	}
	b.wantText(fmt.Sprint(b.restoreUntil(o, isLoading)), "run the same command again")
	return func() { b.restore("--prefix a/ --replace --at", then) }
}

func TestAWatchOutlastsTheRestoreOfItsPrefix(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1).withBackup()
		then := c.put("then", "a/1", "a/2")
		later := c.put("later", "a/1", "a/2")
		ctx, cancel := context.WithTimeout(w.t.Context(), 2*time.Minute)
		defer cancel()
		seen := make(chan string, 3)
		watch := func(options ...client.WatchOption) {
			got := ""
			for b, err := range c.Client().Watch(ctx, []byte("a/"), []byte("a0"), options...) {
				if err != nil {
					got += err.Error()
				}
				for _, e := range b.Events {
					got += string(e.Value)
				}
				if got == "thenthen" {
					break
				}
			}
			seen <- got
		}
		go watch(client.AfterVersion(client.Version(later)))
		finish := c.interruptRestore(then)
		go watch()
		time.Sleep(time.Second)
		c.run("ranges", "split", "--at", "a/2")
		c.Nodes[0].Kill()
		c.Nodes[0].Restart()
		go watch(client.AfterVersion(client.Version(later)))
		time.Sleep(10 * time.Second)
		finish()
		for range cap(seen) {
			w.wantText(<-seen, "thenthen")
		}
	})
}

func TestALockThatIsReleasedDuringARestoreBecomesFree(t *testing.T) {
	at(t, 0, func(w *world) {
		c, ctx := w.cluster("a", 1).withBackup(), w.t.Context()
		session, err := c.Client().NewSession(ctx, time.Minute)
		w.must(err)
		mutex := recipes.NewMutex(c.Client(), []byte("a/lock"))
		held, err := mutex.Lock(ctx, session)
		w.must(err)
		waiting, stopWaiting := context.WithCancel(ctx)
		go func() { _, _ = mutex.Lock(waiting, session) }() // it is cancelled
		time.Sleep(time.Second)
		finish := c.interruptRestore(c.put("then", "a/1"))
		stopWaiting()
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		w.wantText(fmt.Sprint(held.Unlock(short)), "still being released")
		finish()
		time.Sleep(time.Second)
		_, err = mutex.TryLock(ctx, session)
		w.must(err)
	})
}

func TestARestoreSaysThatTheClusterStaysOffline(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 1).withBackup()
		c.put("saved", "a/1")
		c.backUp()
		w.wantText(fmt.Sprint(c.restoreUntil(restore.Options{Replace: true}, isLoading)), "run the same command again")
		c.restore("--abandon")
		w.wantText(c.restore("--replace --skip-backup-check"), "stays offline", "flotilla mode read-write")
		c.run("mode", "read-write")
		if out := c.restore("--replace --skip-backup-check"); strings.Contains(out, "stays") {
			w.t.Errorf("the restore of an open cluster printed:\n%s", out)
		}
	})
}

// After a short pause, the agent continues its log by watch, and after a long one by export.
func TestABackupKnowsTheLoadsThatItsAgentDidNotSee(t *testing.T) {
	for _, pause := range []time.Duration{0, 3 * time.Minute} {
		t.Run(pause.String(), func(t *testing.T) {
			at(t, 0, func(w *world) {
				c := w.cluster("a", 1).withBackup()
				then := c.put("then", "a/1")
				c.put("later", "a/1")
				c.backUp()
				scope := restore.Scope{Prefix: "a/"}
				o := restore.Options{Scope: scope, Replace: true, At: hlc.Timestamp(then)}
				w.wantText(fmt.Sprint(c.restoreUntil(o, isLoading)), "run the same command again")
				inside := c.put("served", "b")
				c.restore("--prefix a/ --replace --at", then)
				after := c.put("after", "a/1")
				c.put("last", "a/1")
				time.Sleep(pause)
				c.backUp()
				c.refuse("--prefix a/ --out - --at", inside, "half restored")
				w.wantText(c.restore("--prefix b --out - --at", inside), "served")
				w.wantText(c.restore("--out - --at", then), "then")
				w.wantText(c.restore("--out - --at", after), "after")
				w.wantText(c.restore("--out -"), "last")
			})
		})
	}
}
