package bubble

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func (s *Site) holdLock(name string) *recipes.Held {
	session, err := s.Client().NewSession(s.w.t.Context(), time.Hour)
	s.w.check(err)
	held, err := recipes.NewMutex(s.Client(), []byte(name)).Lock(s.w.t.Context(), session)
	s.w.check(err)
	return held
}

// wantMarks compares the marks of the keys under cart/.
func (s *Site) wantMarks(when, want string) {
	s.w.t.Helper()
	var all []rows.Marks
	start := kv.UserKey(nil, []byte("cart/"))
	o := bulk.ExportOptions{Start: start, End: kv.PrefixEnd(start)}
	s.w.check(rows.Each(bulk.Export(s.w.t.Context(), friend.Of(s.Client()), o), func(r rows.Row) error {
		all = append(all, r.Marks)
		return nil
	}))
	if got := fmt.Sprint(all); got != want {
		s.w.t.Errorf("%s, the keys have the marks %s, want %s", when, got, want)
	}
}

func TestLoadsAndRestoresOfAPrefixFreeNoLock(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, ctx := w.Site("a", 1), t.Context()
		earlier := a.holdLock("cart/1")
		w.check(onlyError(a.Client().Put(ctx, []byte("cart/1/pears"), nil)))
		agent := a.StartAgent()
		a.AwaitBackup()
		w.check(errors.Join(agent.Stop(), earlier.Unlock(ctx)))
		held := a.holdLock("cart/2")

		ticket, holder := kv.UserKey(nil, []byte("cart/2/line")), kv.UserKey(nil, held.Key())
		source := rows.FromSlice([]rows.Row{{Key: ticket, Value: []byte("1 1")}, {Key: holder, Deleted: true}})
		counts, err := bulk.Load(ctx, friend.Of(a.Client()), source, bulk.LoadOptions{Replace: true})
		if w.check(err); counts.IngestCounts != (kv.IngestCounts{Deleted: 1, Locked: 1}) {
			t.Errorf("the load counts %+v", counts)
		}
		for _, replace := range []bool{false, true} { // at first, the prefix has only the lock
			w.check(a.Go("restore", a.Bucket(), func(ctx context.Context, tool Tool) error {
				o := restore.Options{Scope: restore.Scope{Prefix: "cart/"}, Replace: replace}
				return onlyError(restore.Run(ctx, tool.Client, tool.Backup, o))
			}).Wait())
			a.wantMarks("after the restore", "[0 1 3]")
			w.check(a.Client().Txn(ctx, held.Check))
		}
	})
}

// An unplanned promotion writes the keys of sessions again, under new IDs.
func TestAStandbyHasTheMarks(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, b, ctx := w.Site("a", 1), w.Site("b", 1), t.Context()
		awaitCopy := func() { // the log of an idle cluster hardly advances
			time.AfterFunc(time.Millisecond, func() { _, _ = a.Client().Put(ctx, []byte("tick"), nil) })
			b.AwaitCopy(a)
		}
		a.holdLock("cart/1") // in the base backup
		a.StartAgent()
		a.AwaitBackup()
		standby := b.StartStandby(a, restore.Options{})
		awaitCopy()
		a.holdLock("cart/2") // in the log
		session, err := a.Client().NewSession(ctx, time.Hour)
		w.check(errors.Join(err, onlyError(session.Put(ctx, []byte("cart/3"), nil))))
		awaitCopy()
		w.check(standby.Stop())
		a.Kill()
		w.check(onlyError(b.Promote(a, restore.PromoteOptions{})))
		b.wantMarks("after the promotion", "[1 3 1 3 2]")
		if _, err := b.Client().Delete(ctx, []byte("cart/2/line")); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("the deletion of a ticket key returned %v", err)
		}
	})
}
