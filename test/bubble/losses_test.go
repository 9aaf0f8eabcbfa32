package bubble

import (
	"errors"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

func TestASingleBackupRunCompletesTheListOfLostWrites(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		ctx, a, b := t.Context(), w.Site("a", 1), w.Site("b", 1)
		once := func(c *agent.Config) { c.Every = time.Hour }
		w.check(a.StartAgent(once).Wait())
		b.StartStandby(a, restore.Options{})
		time.Sleep(10 * time.Second)
		promotion, err := b.Promote(a, restore.PromoteOptions{})
		w.check(err)
		_, err = a.Client().Put(ctx, []byte("lost"), nil)
		w.check(err)

		tail := history.Tail{Backup: a.Bucket().Backup, At: promotion.Version, PastPromotion: true}
		timelines, err := tail.Backup.Timelines(ctx)
		w.check(err)
		tail.Timeline = timelines[0]
		if err := tail.CheckLosses(ctx); !errors.Is(err, history.ErrLossesIncomplete) {
			t.Errorf("before the run: %v", err)
		}
		w.check(a.StartAgent(once).Wait())
		listed := false
		chunk, err := tail.Next(ctx, func(r *rows.Row) { listed = listed || string(r.Key[1:]) == "lost" })
		w.check(err)
		w.check(chunk.Close())
		tail.At = chunk.End
		if err := tail.CheckLosses(ctx); err != nil || !listed {
			t.Errorf("after the run: listed %t, %v", listed, err)
		}
	})
}

func TestAPlannedSwitchConfirmsThatNothingIsLost(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, b := w.Site("a", 1), w.Site("b", 1)
		backingUp := a.StartAgent()
		a.AwaitBackup()
		b.StartStandby(a, restore.Options{})
		_, err := a.Client().Put(t.Context(), []byte("k"), nil) // an idle log advances once a minute
		w.check(err)
		b.AwaitCopy(a)
		promotion, err := b.Promote(a, restore.PromoteOptions{Primary: a.Client()})
		w.check(err)
		backingUp.Kill()
		timeline := format.Timeline(b.Mode().GetPromoted().GetTimeline())
		tail := history.Tail{Backup: a.Bucket().Backup, Timeline: timeline, At: promotion.Version}
		w.check(tail.CheckLosses(t.Context()))
	})
}
