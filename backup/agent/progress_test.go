package agent

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// machine is the target as one agent sees it.
type machine struct {
	target.Target
	beforePut func(ctx context.Context, name string) error
}

func (m machine) Put(ctx context.Context, name string, data []byte) error {
	if err := m.beforePut(ctx, name); err != nil {
		return err
	}
	return m.Target.Put(ctx, name, data)
}

func (c *fakeCluster) through(beforePut func(context.Context, string) error) *format.Backup {
	b, err := format.Open(c.t.Context(), machine{c.target, beforePut}, nil)
	must(c.t, err)
	return b
}

func refuseManifests(_ context.Context, name string) error {
	if strings.Contains(name, "/base/") {
		return target.ErrInjected
	}
	return nil
}

func TestAStandbyReplacesAStuckAgent(t *testing.T) {
	for name, test := range map[string]struct {
		put    func(context.Context, string) error
		within time.Duration
	}{
		"denied":      {func(context.Context, string) error { return target.ErrInjected }, 25 * time.Second},
		"no response": {func(ctx context.Context, _ string) error { return ctxtime.Sleep(ctx, time.Hour) }, time.Minute},
		"hung mount": {func(context.Context, string) error {
			return errors.Join(target.ErrInjected, ctxtime.Sleep(context.Background(), 10*time.Minute))
		}, 3 * time.Minute},
		"no base backup": {refuseManifests, 4 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
				must(t, a.stop())
				c.start("stuck", Config{Backup: c.through(test.put), BaseInterval: time.Minute})
				c.pass(time.Second)
				c.start("b", Config{})
				at := c.put("k")
				for _, d := range []time.Duration{test.within, 5 * time.Minute} {
					if c.pass(d); c.record().Owner != "b" || c.record().Problem != "" {
						t.Fatalf("the record is %+v", c.record())
					}
				}
				c.mustRestore(at)
				c.expectTimelines(1)
			})
		})
	}
}

func TestAStandbyWithTheSameFaultKeepsWaiting(t *testing.T) {
	scenario(t, Config{}, func(t *testing.T, c *fakeCluster, _ *running) {
		c.start("b", Config{})
		c.failPuts(target.LoseRequest)
		c.put("k")
		for range 20 {
			if c.pass(10 * time.Second); c.record().Owner != "a" {
				t.Fatalf("the record is %+v", c.record())
			}
		}
	})
}

func TestAnInterruptedBaseBackupIsContinued(t *testing.T) {
	for _, lost := range []bool{false, true} {
		scenario(t, Config{}, func(t *testing.T, c *fakeCluster, a *running) {
			must(t, a.stop())
			c.put("k")
			daily := Config{
				Backup: c.through(refuseManifests), BaseInterval: time.Second, Every: 24 * time.Hour,
			}
			if c.start("cron", daily).wait() == nil || c.record().Hold == record.NoHold {
				t.Fatalf("after a failed run, the record is %+v", c.record())
			}
			timeline := c.latest().Timeline
			parts, err := c.backup.Parts(t.Context(), timeline)
			if must(t, err); lost {
				must(t, c.target.Delete(t.Context(), parts[1].String()))
			}
			at := c.put("k")
			must(t, c.runOnce(Config{BaseInterval: time.Second}))
			s := c.latest()
			drafts, err := c.backup.Drafts(t.Context(), timeline)
			must(t, err)
			manifest, err := c.backup.ReadManifest(t.Context(), s.Base)
			reused := manifest[len(manifest)-1].Object == parts[1]
			if must(t, err); reused == lost || s.Base.To < at || len(drafts) > 0 {
				t.Errorf("lost: %v; the latest state is %+v, with the drafts %v", lost, s, drafts)
			}
			c.expectTimelines(1)
		})
	}
}

func TestAFullTargetIsPrunedWithoutWriting(t *testing.T) {
	for full, keep := range map[error]time.Duration{
		syscall.ENOSPC: time.Hour, target.ErrInjected: time.Minute,
	} {
		scenario(t, Config{BaseInterval: time.Minute}, func(t *testing.T, c *fakeCluster, a *running) {
			old := c.put("k")
			c.pass(3 * time.Minute)
			must(t, a.stop())
			c.pass(keep)
			var freed atomic.Bool
			c.target.SetFaults(func(op target.Op, name string) target.Fault {
				freed.CompareAndSwap(false, op == target.OpDelete && strings.Contains(name, "/part/"))
				return target.NoFault
			})
			b := c.through(func(context.Context, string) error {
				if freed.Load() {
					return nil
				}
				return full
			})
			at := c.put("k")
			must(t, c.runOnce(Config{Backup: b, Retention: history.Retention{Keep: keep}}))
			report, err := history.Verify(t.Context(), c.backup, history.VerifyOptions{})
			if must(t, err); report.ProblemCount > 0 || !errors.Is(c.restores(old), history.ErrNotCovered) {
				t.Errorf("the old moment remains, or there are problems: %v", report.Problems)
			}
			c.mustRestore(at)
		})
	}
}

func TestAFullTargetIsPrunedForTheNoteOfALoad(t *testing.T) {
	scenario(t, Config{BaseInterval: time.Minute}, func(t *testing.T, c *fakeCluster, a *running) {
		c.put("k")
		c.pass(3 * time.Minute)
		must(t, a.stop())
		c.pass(time.Hour)
		var freed atomic.Bool
		c.target.SetFaults(func(op target.Op, name string) target.Fault {
			freed.CompareAndSwap(false, op == target.OpDelete && strings.Contains(name, "/part/"))
			return target.NoFault
		})
		b := c.through(func(context.Context, string) error {
			if freed.Load() {
				return nil
			}
			return syscall.ENOSPC
		})
		var marker record.Restore
		marker.Name = record.ImportMarker + "1"
		c.with(func() { c.markers = []record.Restore{marker} })
		at := c.put("k")
		must(t, c.runOnce(Config{Backup: b, Retention: history.Retention{Keep: time.Hour}}))
		c.mustRestore(at)
	})
}

func TestARunByHandWithoutARecordKeepsTheRetention(t *testing.T) {
	usual := Config{Retention: history.Retention{Keep: 720 * time.Hour, Weekly: 8}}
	scenario(t, usual, func(t *testing.T, c *fakeCluster, a *running) {
		must(t, a.stop())
		c.rec = record.Backup{}
		byHand := Config{Every: 24 * time.Hour}
		byHand.Inherit.Keep, byHand.Inherit.Weekly, byHand.Inherit.Every = true, true, true
		for range 2 {
			must(t, c.start("ann", byHand).wait())
			if r := c.record(); r.Keep != usual.Retention.Keep || r.Weekly != 8 {
				t.Errorf("the record is %+v", r)
			}
		}
	})
}

func TestARunWithoutAScheduleIsDailyUnlessAnotherAgentHadOne(t *testing.T) {
	for name, tc := range map[string]struct {
		earlier func(*record.Backup)
		maxLag  time.Duration
	}{
		"none":       {func(r *record.Backup) { *r = record.Backup{} }, 25 * time.Hour},
		"continuous": {func(*record.Backup) {}, 0},
		"hourly":     {func(r *record.Backup) { r.Every = time.Hour }, 75 * time.Minute},
		"0.4.0":      {func(r *record.Backup) { r.Every, r.MaxLag = 24*time.Hour, 0 }, 25 * time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Retention: history.Retention{Keep: 720 * time.Hour}}
			scenario(t, cfg, func(t *testing.T, c *fakeCluster, a *running) {
				must(t, a.stop())
				tc.earlier(&c.rec)
				cfg.Every, cfg.Inherit.Every = 24*time.Hour, true
				for range 2 {
					must(t, c.start("cron", cfg).wait())
					if got := c.record().MaxLag; got != tc.maxLag {
						t.Errorf("the health check allows %v", got)
					}
				}
			})
		})
	}
}
