package bubble

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// forceMode runs flotilla mode --force.
func (p procedure) forceMode(s *Site, to metapb.Mode, reason string) {
	p.t.Helper()
	m := mode.New(ops.Conn{Client: s.Client()})
	_, err := m.Read(p.t.Context())
	p.check(err)
	p.check(m.Override(p.t.Context(), to, reason, true))
}

func TestAStoredDrillIsReportedUntilItIsKept(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.storeDrill()
		ctx, records := t.Context(), record.New(p.b.Client())
		b, err := records.Backup(ctx, p.b.Bucket().Backup.ID())
		p.check(err)
		b.MaxLag = time.Second
		_, err = records.PutBackup(ctx, b)
		p.check(err)
		time.Sleep(2 * b.MaxLag)
		if err := p.backUpOnce(p.b); !errors.Is(err, agent.ErrPaused) {
			t.Fatal(err)
		}
		status, err := ops.Call(ctx, ops.Conn{Client: p.b.Client()}, adminpb.AdminClient.Status,
			&adminpb.StatusRequest{})
		if got := fmt.Sprint(status.GetProblems()); !strings.Contains(got, "read-write --force") {
			t.Errorf("the problems are %s, %v", got, err)
		}
		p.forceMode(p.b, mode.ReadWrite, "")
		p.check(p.backUpOnce(p.b))
		if all, err := p.b.Bucket().Backup.Timelines(ctx); len(all) != 2 {
			t.Errorf("the timelines are %v, %v", all, err)
		}
		p.check(p.restoreB(p.Site("c", 1), restore.Options{}).Wait())
	})
}

func TestAnEndedDrillDoesNotComeBack(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.promote(restore.PromoteOptions{Drill: true})
		if p.forceMode(p.b, mode.ReadOnly, ""); !p.b.Mode().InDrill() {
			t.Error("stopping the writes has kept the drill's data")
		}
		p.follow(p.b, p.a)
		if p.forceMode(p.b, mode.ReadOnly, ""); p.b.Mode().InDrill() {
			t.Error("the drill has come back")
		}
	})
}

func TestAFullRestoreEndsADrill(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.promote(restore.PromoteOptions{Drill: true})
		p.check(p.b.Go("restore", p.a.Bucket(), func(ctx context.Context, tool Tool) error {
			r, err := restore.Run(ctx, tool.Client, tool.Backup, restore.Options{Replace: true})
			if !slices.Contains(r.Warnings, mode.DrillEnds) {
				t.Errorf("the warnings are %q", r.Warnings)
			}
			return err
		}).Wait())
		status, err := ops.Call(t.Context(), ops.Conn{Client: p.b.Client()},
			adminpb.AdminClient.Status, &adminpb.StatusRequest{})
		if !meta.PromotedWithoutBackup(status) {
			t.Errorf("the missing backup is not reported: %v, %v", status.GetMode(), err)
		}
		if _, err := p.b.Promote(p.a, restore.PromoteOptions{}); !errors.Is(err, client.ErrConflict) {
			t.Errorf("a promotion returned %v", err)
		}
		p.check(p.backUpOnce(p.b))
	})
}

func TestARestoreFromTheOldPrimarysBackupNeedsAMoment(t *testing.T) {
	runProcedure(t, func(_ *testing.T, p procedure) {
		p.promote(restore.PromoteOptions{})
		p.put(p.b, "since the promotion")
		var result restore.Result
		restoreA := func(into *Site, o restore.Options) *Process {
			return into.Go("restore", p.a.Bucket(), func(ctx context.Context, tool Tool) (err error) {
				result, err = restore.Run(ctx, tool.Client, tool.Backup, o)
				return err
			})
		}
		p.wantFailure(restoreA(p.b, restore.Options{Replace: true}), "has taken over")
		p.wantFailure(restoreA(p.Site("c", 1), restore.Options{}), "has taken over")
		p.check(restoreA(p.b, restore.Options{Replace: true, At: result.At}).Wait())
	})
}

func TestARestoreDoesNotOverwriteAPromotedClusterWithALaterTimeline(t *testing.T) {
	runProcedure(t, func(_ *testing.T, p procedure) {
		p.check(p.agentA.Stop())
		p.check(p.a.StartAgent(func(c *agent.Config) { c.Every, c.NewTimeline = time.Hour, true }).Wait())
		p.promote(restore.PromoteOptions{AsIs: true})
		p.wantFailure(p.b.Go("restore", p.a.Bucket(), func(ctx context.Context, tool Tool) error {
			_, err := restore.Run(ctx, tool.Client, tool.Backup, restore.Options{Replace: true})
			return err
		}), "has taken over")
	})
}

func TestAStoredDrillReplacesNothingAfterAnUnannouncedPromotion(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.storeDrill()
		p.follow(p.b, p.a)
		c := p.Site("c", 1)
		p.check(p.follow(c, p.a).Stop())
		p.a.Bucket().SetReadOnly(p.b, true)
		p.promote(restore.PromoteOptions{AsIs: true})
		p.wantFailure(c.StartStandby(p.b, restore.Options{Replace: true}), "outdated")
		p.forceMode(p.a, mode.Offline, "")
		p.wantRefusedFailback("outdated")

		p.b.StartAgent()
		p.b.AwaitBackup()
		if p.forceMode(p.a, mode.Offline, metapb.ReasonDemoted); !p.a.Mode().GetDemoted() {
			t.Error("the reason has not demoted the old primary")
		}
		p.put(p.b, "later")
		p.b.AwaitBackup()
		p.follow(p.a, p.b)
		p.follow(c, p.b)
	})
}

func TestAPrimaryWithoutAnAgentRefusesItsStandbysBackup(t *testing.T) {
	runProcedure(t, func(_ *testing.T, p procedure) {
		p.storeDrill()
		p.check(p.agentA.Stop())
		p.wantRefusedFailback("serving primary")
	})
}

func TestAPromotedPrimaryRefusesADrill(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.promote(restore.PromoteOptions{})
		_, err := p.b.Promote(p.a, restore.PromoteOptions{Drill: true})
		if !errors.Is(err, client.ErrConflict) {
			t.Errorf("the drill returned %v", err)
		}
	})
}

func TestReopeningTheOldPrimaryLeavesItsLossesUnconfirmed(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.check(p.agentA.Stop())
		p.promote(restore.PromoteOptions{})
		p.check(p.backUpOnce(p.a))
		tail := history.Tail{Backup: p.a.Bucket().Backup, At: hlc.Timestamp(p.a.Mode().Version)}
		timelines, err := tail.Backup.Timelines(t.Context())
		p.check(err)
		tail.Timeline = timelines[0]
		p.check(tail.CheckLosses(t.Context()))
		p.forceMode(p.a, mode.ReadWrite, "")
		p.put(p.a, "lost")
		p.check(p.backUpOnce(p.a))
		if err := tail.CheckLosses(t.Context()); !errors.Is(err, history.ErrLossesUnconfirmed) {
			t.Errorf("got %v", err)
		}
	})
}

func TestADrillCannotBeDemoted(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.promote(restore.PromoteOptions{Drill: true})
		m := mode.New(ops.Conn{Client: p.b.Client()})
		_, err := m.Read(t.Context())
		p.check(err)
		err = m.Override(t.Context(), mode.Offline, metapb.ReasonDemoted, true)
		if !errors.Is(err, client.ErrConflict) || !p.b.Mode().InDrill() {
			t.Errorf("got %v, and the mode %v", err, p.b.Mode())
		}
		p.forceMode(p.b, mode.Offline, "another reason")
	})
}

func TestADrillThatOutlastsThePrimarysWritesNeedsAnOverride(t *testing.T) {
	runProcedure(t, func(_ *testing.T, p procedure) {
		p.promote(restore.PromoteOptions{Drill: true})
		p.put(p.a, "during the drill")
		p.a.AwaitBackup()
		p.storeDrill()
		allow := restore.Options{Replace: true, AllowOutdated: true}
		p.wantFailure(p.a.StartStandby(p.b, allow), "serving primary")
		for _, reason := range []string{"", metapb.ReasonDemoted} {
			p.forceMode(p.a, mode.Offline, reason)
			skip := restore.Options{Replace: true, SkipBackupCheck: true}
			p.wantFailure(p.a.StartStandby(p.b, skip), "is outdated")
		}
		p.a.StartStandby(p.b, allow)
		p.a.await("the copy", func(context.Context) error {
			if r := p.a.Mode(); r.GetStandby().GetApplied() == 0 {
				return fmt.Errorf("the mode is %v", r)
			}
			return nil
		})
	})
}

func TestAPlannedSwitchOnlyWarnsWithoutTheNoteOfTheDemotion(t *testing.T) {
	runProcedure(t, func(t *testing.T, p procedure) {
		p.a.Bucket().SetFaults(func(op target.Op, name string) target.Fault {
			if op == target.OpPut && strings.HasPrefix(name, "note-demoted-") {
				return target.LoseRequest
			}
			return target.NoFault
		})
		r, err := p.b.Promote(p.a, restore.PromoteOptions{Primary: p.a.Client()})
		if err != nil || r.Unannounced || !strings.Contains(fmt.Sprint(r.Warnings), "no write is lost") {
			t.Errorf("got %+v, %v", r, err)
		}
	})
}
