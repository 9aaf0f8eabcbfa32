package interleave

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/test/history"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// changeLog collects all versions of the native keys, from which the checker knows their order.
//
// A watch changes what a range does, so the log normally reads them only at the end. With garbage
// collection it follows the cluster, and holds back the collection as a backup does.
type changeLog struct {
	t      *testing.T
	client *client.Client
	backup record.Backup
	start  client.Version

	following sync.WaitGroup
	end       atomic.Uint64 // 0 until the workload is over
	changes   []history.Row
	err       error
}

func startChangeLog(t *testing.T, c *cluster) *changeLog {
	l := &changeLog{t: t, client: c.site.Client(), backup: record.Backup{Timeline: "1"}}
	l.backup.Name = "changes"
	if c.GC {
		wait.NoError(t, "a backup record", func() error { return l.hold(t.Context(), l.now()) })
		time.Sleep(5 * time.Second) // for it to reach all nodes
	}
	if l.start = l.now(); c.GC {
		l.following.Go(func() { l.follow(true) })
	}
	return l
}

// now returns a version that no write so far exceeds.
func (l *changeLog) now() (snapshot client.Version) {
	wait.NoError(l.t, "a scan of all keys", func() error {
		ctx, cancel := context.WithTimeout(l.t.Context(), wait.Timeout)
		defer cancel()
		for _, err := range l.client.Scan(ctx, nil, nil, client.ReportSnapshot(&snapshot)) {
			if err != nil {
				return err
			}
		}
		return nil
	})
	return snapshot
}

// hold lets the cluster collect the history up to a version, and no further.
func (l *changeLog) hold(ctx context.Context, version client.Version) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	records := record.New(l.client)
	if stored, err := records.Backup(ctx, l.backup.Name); err == nil {
		l.backup.Revision = stored.Revision
	}
	l.backup.Checkpoint = hlc.Timestamp(version)
	_, err := records.PutBackup(ctx, l.backup)
	return err
}

func (l *changeLog) follow(holds bool) {
	var held time.Time
	for batch, err := range l.client.Watch(l.t.Context(), nil, nil, client.AfterVersion(l.start)) {
		l.changes, l.err = append(l.changes, eventRows(batch.Events)...), err
		if end := l.end.Load(); err != nil || end != 0 && uint64(batch.Version) >= end {
			return
		}
		if holds && time.Since(held) > 300*time.Millisecond {
			_ = l.hold(l.t.Context(), batch.Version) // a failure only delays the collection
			held = time.Now()
		}
	}
}

// finish returns all changes up to now.
func (l *changeLog) finish() []history.Row {
	l.end.Store(uint64(l.now()))
	if l.backup.Checkpoint == 0 {
		l.following.Go(func() { l.follow(false) })
	}
	await(l.t, "the changes", &l.following)
	if l.err != nil {
		l.t.Fatalf("cannot read the changes: %v", l.err)
	}
	return l.changes
}

// await fails the test if a group hangs. The fake clock would otherwise run on for ever.
func await(t *testing.T, what string, group *sync.WaitGroup) {
	t.Helper()
	done := make(chan struct{})
	go func() { group.Wait(); close(done) }()
	wait.Receive(t, what, done)
}
