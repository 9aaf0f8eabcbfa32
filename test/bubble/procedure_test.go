package bubble

import (
	"context"
	"errors"
	"io/fs"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// procedure is a primary a and its standby b.
type procedure struct {
	*World
	a, b   *Site
	agentA *Process
}

func runProcedure(t *testing.T, f func(*testing.T, procedure)) {
	Run(t, func(t *testing.T, w *World) {
		p := procedure{World: w, a: w.Site("a", 1), b: w.Site("b", 1)}
		p.put(p.a, "order")
		p.agentA = p.a.StartAgent()
		p.a.AwaitBackup()
		p.follow(p.b, p.a)
		f(t, p)
	})
}

func (p procedure) put(s *Site, key string) {
	p.t.Helper()
	_, err := s.Client().Put(p.t.Context(), []byte(key), nil)
	p.check(err)
}

func (p procedure) follow(s, primary *Site) *Process {
	p.t.Helper()
	process := s.StartStandby(primary, restore.Options{Replace: true})
	p.put(primary, "for "+s.Name)
	s.AwaitCopy(primary)
	return process
}

func (p procedure) promote(o restore.PromoteOptions) {
	p.t.Helper()
	_, err := p.b.Promote(p.a, o)
	p.check(err)
}

// storeDrill backs up a drill as release 0.5.0 does, by hiding it from the agent.
func (p procedure) storeDrill() {
	p.promote(restore.PromoteOptions{Drill: true})
	m, ctx := mode.New(ops.Conn{Client: p.b.Client()}), p.t.Context()
	_, err := m.Read(ctx)
	p.check(err)
	p.check(m.Update(ctx, func(r *metapb.ModeRecord) { r.Promoted.Drill = false }))
	p.put(p.b, "drill")
	p.check(p.backUpOnce(p.b))
	p.check(m.Update(ctx, func(r *metapb.ModeRecord) { r.Promoted.Drill = true }))
}

func (procedure) backUpOnce(s *Site) error {
	return s.StartAgent(func(c *agent.Config) { c.Every = time.Hour }).Wait()
}

// restoreB starts a restore of b's backup.
func (p procedure) restoreB(into *Site, o restore.Options) *Process {
	return into.Go("restore", p.b.Bucket(), func(ctx context.Context, t Tool) error {
		_, err := restore.Run(ctx, t.Client, t.Backup, o)
		return err
	})
}

func (p procedure) wantFailure(process *Process, words string) {
	p.t.Helper()
	select {
	case <-process.Done():
	case <-time.After(time.Minute):
	}
	if err := process.Stop(); err == nil || !strings.Contains(err.Error(), words) {
		p.t.Fatalf("got %v, want an error with %q", err, words)
	}
}

func (p procedure) wantRefusedFailback(words string) {
	p.t.Helper()
	before := p.a.Mode().GetWanted().GetEpoch()
	p.wantFailure(p.a.StartStandby(p.b, restore.Options{Replace: true}), words)
	if r := p.a.Mode(); r.GetWanted().GetEpoch() != before {
		p.t.Errorf("the refusal has changed the mode to %v", r)
	}
}

func TestADrillIsNotBackedUp(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.b.StartAgent()
		p.promote(restore.PromoteOptions{Drill: true})
		p.put(p.b, "drill")
		time.Sleep(10 * time.Second)
		p.follow(p.b, p.a)
		if all, err := p.b.Bucket().Backup.Timelines(t.Context()); err != nil || len(all) > 0 {
			t.Fatalf("the standby's backup has the timelines %v, %v", all, err)
		}
		p.promote(restore.PromoteOptions{Primary: p.a.Client()})
		p.b.AwaitBackup()
		p.follow(p.a, p.b)
	})
}

func TestAStoredDrillNeverReplacesThePrimary(t *testing.T) {
	runProcedure(t, func(_ *testing.T, p procedure) {
		p.storeDrill()
		p.wantRefusedFailback("serving primary")
		p.wantFailure(p.restoreB(p.a, restore.Options{Replace: true}), "a copy of this cluster")
		p.follow(p.b, p.a)
		p.promote(restore.PromoteOptions{Primary: p.a.Client()})
		p.wantRefusedFailback("outdated")
		for _, s := range []*Site{p.a, p.b} {
			p.wantFailure(p.restoreB(s, restore.Options{Replace: true}), "precedes")
		}
		p.b.StartAgent()
		p.b.AwaitBackup()
		p.follow(p.a, p.b)
	})
}

func TestAnAgentMarksAStoredDrill(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.storeDrill()
		p.follow(p.b, p.a)
		if err := p.backUpOnce(p.b); !errors.Is(err, agent.ErrPaused) {
			t.Fatal(err)
		}
		p.wantRefusedFailback("drill")
		empty := p.Site("c", 1)
		p.wantFailure(p.restoreB(empty, restore.Options{}), "drill")
		latest, err := history.Locate(t.Context(), p.b.Bucket().Backup, history.Latest)
		p.check(err)
		p.check(p.restoreB(empty, restore.Options{At: latest.At}).Wait())
	})
}

func TestAServingClusterMayFollowAnUnrelatedOne(t *testing.T) {
	runProcedure(t, func(_ *testing.T, p procedure) {
		c := p.Site("c", 1)
		p.put(c, "other")
		c.StartAgent()
		c.AwaitBackup()
		p.follow(p.a, c)
		// Now a is its standby, although their backups have no key in common.
		p.wantFailure(c.StartStandby(p.a, restore.Options{Replace: true}), "outdated")
	})
}

func TestAnOldPrimaryFromSnapshotsGoesOffline(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		rollBack := p.a.Snapshot()
		time.Sleep(35 * time.Second)
		p.put(p.a, "later")
		p.b.AwaitCopy(p.a)
		p.agentA.Kill()
		p.promote(restore.PromoteOptions{})
		rollBack()
		if err := p.backUpOnce(p.a); !errors.Is(err, history.ErrForked) {
			t.Errorf("the agent returned %v", err)
		}
		if r := p.a.Mode(); !r.GetDemoted() || r.Unfinished() {
			t.Errorf("the old primary's mode is %v", r)
		}
	})
}

func TestReadOnlyCredentialsFailBeforeAnyPromotion(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.a.Bucket().SetReadOnly(p.b, true)
		dry := restore.Options{DryRun: true}
		for _, o := range []restore.PromoteOptions{{Drill: true}, {Options: dry}, {}} {
			_, err := p.b.Promote(p.a, o)
			if !errors.Is(err, fs.ErrPermission) || p.b.Mode().Standby.Committed {
				t.Fatalf("%+v returned %v, and left %v", o, err, p.b.Mode())
			}
		}
		if r, err := p.b.Promote(p.a, restore.PromoteOptions{AsIs: true}); err != nil || !r.Unannounced {
			t.Errorf("got %+v, %v", r, err)
		}
	})
}

func TestASecondStandbyIsToldToFollowTheFirst(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		c := p.Site("c", 1)
		second := p.follow(c, p.a)
		p.promote(restore.PromoteOptions{})
		p.wantFailure(second, "must stay offline")
		_, err := c.Promote(p.a, restore.PromoteOptions{})
		if !errors.Is(err, history.ErrPromoted) || strings.Contains(err.Error(), "--as-is") {
			t.Errorf("the promotion returned %v", err)
		}
		r, err := c.Promote(p.a, restore.PromoteOptions{AsIs: true, Options: restore.Options{DryRun: true}})
		if !strings.Contains(strings.Join(r.Warnings, ""), "another standby") {
			t.Errorf("the plan is %+v, %v", r, err)
		}
	})
}
