package agent

import (
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// scenario runs f on a fake clock, once the agent "a" has verified its first base backup.
func scenario(t *testing.T, cfg Config, f func(t *testing.T, c *fakeCluster, a *running)) {
	// Package format pools zstd decoders, whose channels belong to the bubble that created them. Two
	// collections empty the pool, and scenarios must not run in parallel.
	runtime.GC()
	runtime.GC()
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t)
		a := c.start("a", cfg)
		c.awaitBase("")
		f(t, c, a)
	})
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestAStoppingAgentFlushesAndHandsOver(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
		c.start("b", Config{})
		c.pass(time.Minute)
		if owner := c.record().Owner; owner != "a" {
			t.Fatalf("%q took over from a live agent", owner)
		}
		last := c.put("last")
		must(t, a.stop())
		c.mustRestore(last)
		if c.pass(2 * standbyPoll); c.record().Owner != "b" {
			t.Fatal("the standby did not take over a released record")
		}
		c.expectTimelines(1)
	})
}

// The old owner still reaches the target, but must stop at its lease: otherwise its log would look
// like evidence of a rollback.
func TestAnAgentThatCannotRenewStopsUploading(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, _ *running) {
		c.with(func() { c.cutOff["a"] = true })
		var moments []hlc.Timestamp
		for i := range 90 {
			if i == 60 {
				c.start("b", Config{})
			}
			moments = append(moments, c.put(fmt.Sprint(i%7)))
			c.pass(time.Second)
		}
		c.with(func() { clear(c.cutOff) })
		if c.pass(time.Minute); c.record().Owner != "b" {
			t.Fatalf("the owner is %q", c.record().Owner)
		}
		c.expectTimelines(1)
		c.mustRestore(moments[5], moments[45], moments[89])
	})
}

func TestADeniedAgentWaitsForItsPermission(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
		c.with(func() { c.denied = true })
		spare := c.start("b", Config{})
		if err := c.start("cron", Config{Every: time.Hour}).wait(); !errors.Is(err, client.ErrDenied) {
			t.Errorf("a single run has ended with %v", err)
		}
		c.pass(time.Minute)
		during := c.put("during")
		c.pass(10 * time.Minute)
		c.with(func() { c.denied = false })
		c.pass(2 * time.Minute)
		c.mustRestore(during)
		c.expectTimelines(1)
		must(t, errors.Join(spare.stop(), a.stop()))
	})
}

func TestAnOutageOfTheTargetIsCaughtUpByExport(t *testing.T) {
	scenario(t, Config{Log: LogConfig{MaxBytes: 1000}}, func(t *testing.T, c *fakeCluster, _ *running) {
		c.failPuts(target.LoseRequest)
		var moments []hlc.Timestamp
		for i := range 60 {
			moments = append(moments, c.put(fmt.Sprint(i%7)))
			c.pass(10 * time.Second)
		}
		if rec := c.record(); rec.Checkpoint >= moments[0] || !strings.Contains(rec.Error, "injected") {
			t.Fatalf("during the outage, the record is %+v", rec)
		}
		c.failPuts(target.LoseResponse) // leaves overlapping files
		c.pass(5 * time.Second)
		c.failPuts(target.NoFault)
		c.pass(time.Minute)
		if rec := c.record(); rec.Checkpoint < moments[59] || rec.Error != "" {
			t.Fatalf("after the outage, the record is %+v", rec)
		}
		c.with(func() {
			if c.exported < 40 {
				t.Errorf("only %d changes came from an export; the rest was buffered", c.exported)
			}
		})
		c.expectTimelines(1)
		c.mustRestore(moments[0], moments[30], moments[59])
	})
}

// The target is then far ahead of the recorded checkpoint, but the cluster has lost nothing.
func TestACrashAfterALongCatchUpKeepsTheTimeline(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
		must(t, a.stop())
		old := c.record().Checkpoint
		c.pass(time.Hour)
		b := c.start("b", Config{})
		c.pass(2 * time.Second)
		must(t, b.stop())
		c.with(func() { c.rec.Checkpoint = old })
		c.start("c", Config{})
		at := c.put("k")
		c.pass(time.Minute)
		c.expectTimelines(1)
		c.mustRestore(at)
	})
}

func TestWhatStartsANewTimeline(t *testing.T) {
	deleteAll := func(c *fakeCluster, dir string) {
		for e := range c.target.List(c.t.Context(), c.record().Timeline+"/"+dir, "") {
			must(c.t, c.target.Delete(c.t.Context(), e.Name))
		}
	}
	rollBack := func(c *fakeCluster, old record.Backup) {
		c.with(func() { c.rec, c.versions = old, c.versions[:1] })
	}
	collect := func(c *fakeCluster, _ record.Backup) { c.with(func() { c.threshold = c.tick() }) }
	recovered := func(c *fakeCluster, old record.Backup) {
		c.pass(100 * time.Millisecond)
		c.with(func() {
			c.rec, c.versions, c.threshold = old, c.versions[:1], c.tick()
			c.recovery.Started = c.threshold
		})
	}
	for name, test := range map[string]struct {
		after   time.Duration // between the snapshot of the record and the event
		restart bool
		event   func(c *fakeCluster, old record.Backup)
	}{
		"collected under the watch":  {0, false, collect},
		"collected before an export": {0, true, collect},
		"recovered":                  {time.Minute, false, recovered},
		"recovered without a hold": {time.Minute, true, func(c *fakeCluster, old record.Backup) {
			old.Hold = record.NoHold
			recovered(c, old)
		}},
		"recovered without the record": {time.Minute, false, func(c *fakeCluster, _ record.Backup) {
			recovered(c, record.Backup{})
		}},
		"recovered by range": {time.Minute, true, func(c *fakeCluster, old record.Backup) {
			rollBack(c, old)
			collect(c, old)
		}},
		"parts deleted": {0, false, func(c *fakeCluster, _ record.Backup) { deleteAll(c, "part") }},
		"no record":     {0, true, func(c *fakeCluster, _ record.Backup) { rollBack(c, record.Backup{}) }},
		"log deleted":   {0, true, func(c *fakeCluster, _ record.Backup) { deleteAll(c, "log") }},
		"base deleted":  {0, false, func(c *fakeCluster, _ record.Backup) { deleteAll(c, "base") }},
	} {
		t.Run(name, func(t *testing.T) {
			scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
				old := c.record()
				c.put("k")
				if c.pass(test.after); test.restart {
					must(t, a.stop())
					c.pass(time.Minute)
				}
				if test.event(c, old); test.restart {
					c.start("b", Config{})
				}
				c.pass(inspectEvery)
				c.awaitBase(old.Timeline)
				at := c.put("later")
				c.pass(10 * time.Second)
				c.expectTimelines(2)
				if c.mustRestore(at); c.record().Problem != "" {
					t.Errorf("the new timeline has the problem %q", c.record().Problem)
				}
			})
		})
	}
}

func TestAHoleInTheLogStartsANewTimeline(t *testing.T) {
	for name, notice := range map[string]func(*testing.T, *fakeCluster, *running){
		"running agent": func(_ *testing.T, c *fakeCluster, _ *running) { c.pass(2 * inspectEvery) },
		"single run": func(t *testing.T, c *fakeCluster, a *running) {
			must(t, a.stop())
			must(t, c.start("cron", Config{Every: time.Hour}).wait())
		},
	} {
		t.Run(name, func(t *testing.T) {
			scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
				c.pass(2 * inspectEvery) // the first check finds nothing
				timeline, _ := parseTimeline(c.record().Timeline)
				lost := c.put("lost")
				c.pass(time.Minute)
				c.put("kept")
				c.pass(time.Minute)
				logs, err := c.backup.Logs(t.Context(), timeline, lost-1)
				must(t, err)
				must(t, c.target.Delete(t.Context(), logs[0].String()))
				notice(t, c, a)
				c.expectTimelines(2)
				c.mustRestore(c.record().Checkpoint)
			})
		})
	}
}

func TestALostChangeIsFoundAndLeftBehind(t *testing.T) {
	scenario(t, Config{BaseInterval: 30 * time.Second}, func(t *testing.T, c *fakeCluster, _ *running) {
		first := c.record().Timeline
		c.with(func() { c.unwatched = "lost" })
		lost := c.put("lost")
		c.awaitBase(first)
		if s, err := history.Find(t.Context(), c.backup, lost); err != nil || s.Doubt == "" {
			t.Errorf("a wrong moment has no warning: %+v, %v", s, err)
		}
		at := c.put("k")
		c.pass(5 * time.Second)
		c.mustRestore(at)

		// A second failure must not upload everything again at once, and must fail the health check.
		c.put("lost")
		c.pass(10 * time.Minute)
		if c.expectTimelines(2); !strings.Contains(c.record().Problem, "differs") {
			t.Errorf("the problem is %q", c.record().Problem)
		}
	})
}

// Garbage collection leaves no trace of a deleted key, so an export cannot show the part unchanged.
func TestBasesReusePartsUnlessTheirHistoryIsGone(t *testing.T) {
	scenario(t, Config{BaseInterval: 10 * time.Minute}, func(t *testing.T, c *fakeCluster, _ *running) {
		timeline, _ := parseTimeline(c.record().Timeline)
		expect := func(bases, parts int) {
			t.Helper()
			c.pass(11 * time.Minute)
			b, _ := c.backup.Bases(t.Context(), timeline)
			if p, _ := c.backup.Parts(t.Context(), timeline); len(b) != bases || len(p) != parts {
				t.Fatalf("%d bases with %d parts, want %d with %d", len(b), len(p), bases, parts)
			}
		}
		expect(2, 1)
		c.put("k")
		expect(3, 2)
		c.with(func() { c.threshold = c.rec.Base + 1 })
		expect(4, 3)
		c.expectTimelines(1)
	})
}

func TestOldMomentsArePrunedAndAFailureToDoSoBlocksNothing(t *testing.T) {
	cfg := Config{
		BaseInterval: 20 * time.Minute, Retention: history.Retention{Keep: time.Minute, Grace: time.Minute},
	}
	scenario(t, cfg, func(t *testing.T, c *fakeCluster, _ *running) {
		c.target.SetFaults(func(op target.Op, name string) target.Fault {
			if op == target.OpDelete {
				return target.LoseRequest
			}
			return target.NoFault
		})
		old := c.put("k")
		c.pass(150 * time.Minute)
		if err := c.restores(old); !errors.Is(err, history.ErrNotCovered) {
			t.Errorf("an expired moment: %v", err)
		}
		rec := c.record()
		if !strings.Contains(rec.Error, "cannot prune") || time.Since(timeOf(rec.Verified)) > 21*time.Minute {
			t.Errorf("the record is %+v", rec)
		}
		c.mustRestore(rec.Checkpoint)
	})
}

func TestRemovingTheRecordEndsAgentAndStandby(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
		b := c.start("b", Config{})
		c.pass(time.Second)
		at := c.put("k")
		c.with(func() { c.rec = record.Backup{} })
		if !errors.Is(a.wait(), ErrStopped) || !errors.Is(b.wait(), ErrStopped) || c.record().Revision != 0 {
			t.Fatalf("errors %v and %v, record %+v", a.err, b.err, c.record())
		}
		c.mustRestore(at)
	})
}

func TestScheduledRuns(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
		hourly := Config{Every: time.Hour}
		if err := c.start("cron", hourly).wait(); !errors.Is(err, ErrBusy) {
			t.Fatalf("beside a running agent: %v", err)
		}
		must(t, a.stop())
		base, between := c.record().Base, c.put("k")
		c.pass(time.Hour)
		last := c.put("k")
		must(t, c.start("cron", hourly).wait())
		c.mustRestore(between, last)
		if r := c.record(); r.Owner != "" || r.Hold != 0 || r.MaxLag != 75*time.Minute || r.Base != base {
			t.Errorf("after an hourly run, the record is %+v", r)
		}
		must(t, c.start("cron", Config{Every: 24 * time.Hour}).wait())
		if r := c.record(); r.Hold != record.NoHold || r.MaxLag != 25*time.Hour {
			t.Errorf("after a daily run, the record is %+v", r)
		}
		c.failPuts(target.LoseRequest)
		c.pass(time.Hour)
		if err := c.start("cron", hourly).wait(); !errors.Is(err, target.ErrInjected) || c.record().Error == "" {
			t.Errorf("without a target: %v, and the record is %+v", err, c.record())
		}
	})
}

func TestARunByHandInheritsTheSchedule(t *testing.T) {
	usual := Config{Every: time.Hour, Retention: history.Retention{Keep: 720 * time.Hour, Weekly: 8}}
	scenario(t, usual, func(t *testing.T, c *fakeCluster, a *running) {
		must(t, a.wait())
		byHand := Config{Every: 24 * time.Hour}
		byHand.Inherit.Keep, byHand.Inherit.Weekly, byHand.Inherit.Every = true, true, true
		must(t, c.start("ann", byHand).wait())
		r := c.record()
		if r.Keep != usual.Retention.Keep || r.Weekly != 8 || r.Every != time.Hour || r.Hold != 0 {
			t.Errorf("the record is %+v", r)
		}
	})
}

func TestATargetThatReturnsUnchangedKeepsItsTimeline(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, _ *running) {
		config, err := c.target.Get(t.Context(), format.ConfigName, 1<<20)
		must(t, errors.Join(err, c.target.Delete(t.Context(), format.ConfigName)))
		if c.pass(3 * inspectEvery); c.record().Problem == "" {
			t.Error("the loss of the target is no problem")
		}
		at := c.put("k")
		must(t, c.target.Put(t.Context(), format.ConfigName, config))
		c.pass(time.Minute)
		c.expectTimelines(1)
		c.mustRestore(at)
	})
}

func TestASlowCatchUpIsFollowedByAWatch(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
		must(t, a.stop())
		c.pass(time.Hour)
		c.with(func() { c.exportTakes = time.Minute })
		c.start("b", Config{})
		c.pass(5 * time.Minute)
		at := c.put("k")
		c.pass(5 * time.Second)
		c.mustRestore(at)
	})
}

func TestAStopThatCannotFlushFails(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
		c.failPuts(target.LoseRequest)
		c.put("k")
		if err := a.stop(); err == nil || !strings.Contains(err.Error(), "injected") {
			t.Fatalf("got %v", err)
		}
	})
}

func TestALogThatOutgrowsTheLastBaseMakesOneDue(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		age              time.Duration
		uploaded, logged int64
		due              bool
	}{
		{time.Hour, 0, 255 * mib, false}, {time.Hour, 0, 256 * mib, true},
		{time.Hour, 900 * mib, 899 * mib, false}, {time.Minute, 0, 900 * mib, false},
	} {
		if baseDue(DefaultBaseInterval, 0, ms(c.age.Milliseconds()), c.uploaded, c.logged) != c.due {
			t.Errorf("%+v", c)
		}
	}
}

// failing returns its rows, and then fails.
type failing struct {
	rows.Iterator
	err error
}

func (f failing) Next() (rows.Row, error) {
	row, err := f.Iterator.Next()
	if err == io.EOF {
		err = f.err
	}
	return row, err
}

func TestAPieceEndsWhereItsRowsDo(t *testing.T) {
	list := []rows.Row{{Key: []byte("a")}, {Key: []byte("c")}}
	for _, c := range []struct {
		list []rows.Row
		room int
		err  error
		want string
	}{
		{list, 1, io.EOF, `1 "c" <nil>`},
		{list, 100, io.EOF, `2 "" <nil>`},
		{list, 100, client.ErrTooOld, `2 "c\x00" <nil>`},
		{nil, 100, client.ErrTooOld, `0 "" ` + client.ErrTooOld.Error()},
		{list[:0], 100, format.ErrDamaged, `0 "" ` + format.ErrDamaged.Error()},
	} {
		p := &piece{Iterator: failing{rows.FromSlice(c.list), c.err}, room: c.room}
		got, err := rows.Collect(p)
		if text := fmt.Sprintf("%d %q %v", len(got), p.end, err); text != c.want {
			t.Errorf("got %s, want %s", text, c.want)
		}
	}
}

func TestOnlyAProcessOfThisMachineCanBeKnownToHaveExited(t *testing.T) {
	const unusedPID = 1<<22 + 1 // above the kernel's limit
	for owner, want := range map[string]bool{
		fmt.Sprintf("db1:%d:aa", unusedPID):   true,
		fmt.Sprintf("db2:%d:aa", unusedPID):   false,
		fmt.Sprintf("db1:%d:aa", os.Getpid()): false,
		"db1:7:aa":                            true, // a restarted container has the same process ID
		"db1:0:aa":                            false,
	} {
		if exited(owner, "db1:7:bb") != want {
			t.Errorf("%s: exited is %v", owner, !want)
		}
	}
}
