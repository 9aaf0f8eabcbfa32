package bubble

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// contention runs workers for six seconds, and returns the findings of status about contention.
func (s *Site) contention(workers int, work func(ctx context.Context, worker int) error) (texts []string) {
	t, ctx, end := s.w.t, s.w.t.Context(), time.Now().Add(6*time.Second)
	var group sync.WaitGroup
	for i := range workers {
		group.Go(func() {
			for time.Now().Before(end) {
				if err := work(ctx, i); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	group.Wait()
	top, err := observe.New(s.Client()).Top(ctx, observe.TopOptions{})
	s.w.check(err)
	report, err := health.Fetch(ctx, s.Client(), false)
	s.w.check(err)
	report = report.With(top.Observed())
	for _, f := range report.Findings {
		if f.Kind != finding.ContendedKey {
			continue
		}
		texts = append(texts, f.Text)
		if report.Health != health.Healthy || f.Severity != finding.Warning ||
			!strings.Contains(report.Advice(), "Add") {
			t.Errorf("%+v: the cluster is %s, and the advice is %q", f, report.Health, report.Advice())
		}
	}
	time.Sleep(12 * time.Second) // so that the next call begins without them
	return texts
}

func TestStatusNamesTheKeyOnWhichCommitsWait(t *testing.T) {
	t.Parallel()
	Run(t, func(t *testing.T, w *World) {
		site := w.Site("a", 3)
		w.Separate(40*time.Millisecond, site.Nodes[0], site.Nodes[1], site.Nodes[2])
		w.Separate(40*time.Millisecond, site.Nodes[1], site.Nodes[2])
		db, api := site.Client(), site.Tools.API(site.IPs()[0])
		wantOnly := func(label string, texts []string) {
			t.Helper()
			if len(texts) != 1 || !strings.Contains(texts[0], "the key "+label+" ") {
				t.Errorf("want one finding about %s, got %q", label, texts)
			}
		}
		// Every transaction also reads the settings and writes a key of its own, which delay nobody.
		update := func(ctx context.Context, worker int, change func(*client.Tx) error) error {
			return db.Txn(ctx, func(tx *client.Tx) error {
				own := fmt.Append(nil, "a/", worker)
				_, err := tx.GetAll([]byte("a/settings"), own)
				tx.Put(own, nil)
				return errors.Join(err, change(tx))
			})
		}
		wantOnly(`"total\x1b[2J"`, site.contention(16, func(ctx context.Context, worker int) error {
			return update(ctx, worker, func(tx *client.Tx) error {
				_, err := tx.GetAll([]byte("total\x1b[2J"))
				tx.Put([]byte("total\x1b[2J"), nil)
				return err
			})
		}))

		w.check(onlyError(db.Put(t.Context(), []byte("flag"), nil)))
		wantOnly(`"flag"`, site.contention(16, func(ctx context.Context, worker int) error {
			put, exists := &apipb.Write_Put{}, &apipb.Condition_Exists{Exists: true}
			_, err := api.Commit(ctx, &apipb.CommitRequest{
				Conditions: []*apipb.Condition{{Key: []byte("flag"), Requirement: exists}},
				Writes: []*apipb.Write{
					{Key: fmt.Append(nil, "a/", worker), Operation: put}, {Key: []byte("flag"), Operation: put},
				},
			})
			return err
		}))

		ordinary := site.contention(16, func(ctx context.Context, worker int) error {
			time.Sleep(100 * time.Millisecond)
			return update(ctx, worker, func(tx *client.Tx) error {
				tx.Add([]byte("count"), 1)
				tx.Put([]byte("latest"), nil)
				return nil
			})
		})
		if len(ordinary) > 0 {
			t.Errorf("additions and blind writes raise %q", ordinary)
		}
	})
}
