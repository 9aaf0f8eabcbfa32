package agent

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// fakeCluster is a cluster with one range, and its backup. Use it in a synctest bubble.
type fakeCluster struct {
	t      *testing.T
	target *target.Memory
	backup *format.Backup

	mu        sync.Mutex
	clock     hlc.Timestamp
	versions  []rows.Row
	threshold hlc.Timestamp
	rec       record.Backup   // revision 0 if there is none
	recordAt  hlc.Timestamp   // of the last write of rec
	revisions uint64          // drawn so far
	cutOff    map[string]bool // owners that cannot write the record
	denied    bool            // the agents' user has no permission
	unwatched string          // a key whose changes watches lose
	markers   []record.Restore
	recovery  record.Recovery
	// exportTakes is the duration of an export of all keys.
	exportTakes time.Duration
	exported    int // rows that exports of versions have returned
}

func newFakeCluster(t *testing.T) *fakeCluster {
	c := &fakeCluster{t: t, target: target.NewMemory(), cutOff: map[string]bool{}}
	var err error
	if c.backup, err = format.Init(t.Context(), c.target, format.Config{Cluster: 1}); err != nil {
		t.Fatal(err)
	}
	c.put("first")
	return c
}

func (c *fakeCluster) with(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *fakeCluster) tick() hlc.Timestamp {
	c.clock = max(c.clock+1, ms(time.Now().UnixMilli()))
	return c.clock
}

func (c *fakeCluster) put(key string) (at hlc.Timestamp) {
	c.with(func() {
		at = c.tick()
		c.versions = append(c.versions,
			rows.Row{Key: []byte(" " + key), Value: fmt.Append(nil, at), Timestamp: at})
	})
	return at
}

func (c *fakeCluster) denial() (err error) {
	c.with(func() {
		if c.denied {
			err = client.ErrDenied
		}
	})
	return err
}

func (c *fakeCluster) record() (rec record.Backup) {
	c.with(func() { rec = c.rec })
	return rec
}

// read returns the versions of a span in (after, at], or only the newest of each key.
func (c *fakeCluster) read(span format.Span, after, at hlc.Timestamp, all bool) []rows.Row {
	list := slices.DeleteFunc(slices.Clone(c.versions), func(r rows.Row) bool {
		return !span.Contains(r.Key) || r.Timestamp <= after || r.Timestamp > at
	})
	slices.SortFunc(list, rows.Compare)
	return slices.CompactFunc(list, func(a, b rows.Row) bool {
		return !all && string(a.Key) == string(b.Key)
	})
}

func (c *fakeCluster) Do(_ context.Context, req *kv.Request) (*kv.Response, error) {
	var takes time.Duration
	if c.with(func() { takes = c.exportTakes }); string(req.Key)+string(req.End) == "\x10\x21" {
		c.pass(takes)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.denied {
		return &kv.Response{Code: kv.CodeDenied}, nil
	}
	resp, all := &kv.Response{Timestamp: req.Timestamp, ResumeKey: req.End}, req.Flags&kv.FlagVersions != 0
	if resp.Timestamp == 0 {
		resp.Timestamp = c.tick()
	}
	if resp.Timestamp <= c.threshold || all && req.ExpectedVersion < c.threshold {
		return &kv.Response{Code: kv.CodeBelowThreshold}, nil
	}
	if string(req.Key) == meta.BackupsKey && c.recordAt != 0 {
		resp.Value = rows.Append(nil, rows.Row{Key: req.Key, Timestamp: c.recordAt})
	}
	span := format.Span{Start: req.Key, End: req.End}
	for _, row := range c.read(span, req.ExpectedVersion, resp.Timestamp, all) {
		if resp.Value = rows.Append(resp.Value, row); all {
			c.exported++
		}
	}
	return resp, nil
}

func (c *fakeCluster) Watch(ctx context.Context, w *core.Watch, changed func(core.Batch) error) error {
	for at := w.After; ; {
		if err := cmp.Or(ctxtime.Sleep(ctx, time.Second), c.denial()); err != nil {
			return err
		}
		var b core.Batch
		c.with(func() {
			if at < c.threshold {
				return
			}
			b.Version = c.tick()
			for _, r := range c.read(format.AllKeys(), at, b.Version, true) {
				if string(r.Key[1:]) != c.unwatched {
					b.Changes = append(b.Changes,
						core.Change{KeyValue: kv.KeyValue{Key: r.Key, Value: r.Value, Version: r.Timestamp}})
				}
			}
		})
		if at = b.Version; at == 0 {
			return client.ErrTooOld
		}
		if err := changed(b); err != nil {
			return err
		}
	}
}

func (c *fakeCluster) Backup(context.Context, string) (record.Backup, error) {
	rec := c.record()
	rec.Lag = time.Since(timeOf(rec.Checkpoint))
	if rec.Silence = time.Since(rec.Renewed); rec.Revision == 0 {
		return record.Backup{}, client.ErrNotFound
	}
	return rec, nil
}

func (c *fakeCluster) Read(ctx context.Context) (all record.Records, _ error) {
	if rec, err := c.Backup(ctx, ""); err == nil {
		all.Backups = []record.Backup{rec}
	}
	c.with(func() { all.Restores = c.markers })
	return all, c.denial()
}

func (c *fakeCluster) DataBytes(context.Context) (int64, error) { return 1 << 40, nil }

func (c *fakeCluster) LastRecovery(context.Context) (r record.Recovery, _ error) {
	c.with(func() { r = c.recovery })
	return r, nil
}

func (c *fakeCluster) PutBackup(_ context.Context, rec record.Backup) (record.Backup, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.denied:
		return record.Backup{}, client.ErrDenied
	case c.cutOff[c.rec.Owner] && (rec.Owner == c.rec.Owner || rec.Owner == ""), c.cutOff[rec.Owner]:
		return record.Backup{}, client.ErrUnavailable
	case c.rec.Revision == 0 && rec.Revision != 0:
		return record.Backup{}, client.ErrNotFound
	case c.rec.Revision != rec.Revision:
		return record.Backup{}, client.ErrConflict
	}
	c.revisions++
	rec.Revision, rec.Renewed, rec.Silence = c.revisions, time.Now(), 0
	c.rec, c.recordAt = rec, c.tick()
	return rec, nil
}

// running is an agent in a goroutine.
type running struct {
	cancel context.CancelFunc
	done   chan struct{}
	err    error
}

func (c *fakeCluster) start(owner string, cfg Config) *running {
	cfg.Backup = cmp.Or(cfg.Backup, c.backup)
	cfg.Logger = slog.New(slog.NewTextHandler(c.t.Output(), nil)).With("agent", owner)
	if cfg.Retention.Keep == 0 {
		cfg.Retention.Keep = time.Hour
	}
	a := newAgent(c, c, cfg)
	a.showClock = func(context.Context) (*adminpb.ShowClockReply, error) { return nil, nil }
	a.owner = owner
	ctx, cancel := context.WithCancel(c.t.Context())
	r := &running{cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(r.done)
		_, r.err = a.run(ctx)
	}()
	c.t.Cleanup(func() { <-r.done })
	return r
}

func (r *running) wait() error {
	<-r.done
	return r.err
}

func (r *running) stop() error {
	r.cancel()
	return r.wait()
}

// pass lets fake time pass.
func (c *fakeCluster) pass(d time.Duration) { _ = ctxtime.Sleep(c.t.Context(), d) }

// awaitBase waits for a verified base backup in a timeline other than the given one, and returns
// that timeline.
func (c *fakeCluster) awaitBase(other string) string {
	c.t.Helper()
	wait.For(c.t, "a verified base backup", func() bool {
		rec := c.record()
		return rec.Verified != 0 && rec.Timeline != other
	})
	return c.record().Timeline
}

// failPuts makes the target refuse uploads, or accept them again.
func (c *fakeCluster) failPuts(fault target.Fault) {
	c.target.SetFaults(func(op target.Op, _ string) target.Fault {
		if op == target.OpPut {
			return fault
		}
		return target.NoFault
	})
}

// restores returns an error unless the backup holds the cluster's state at a timestamp.
func (c *fakeCluster) restores(at hlc.Timestamp) error {
	ctx := c.t.Context()
	snapshot, err := history.Find(ctx, c.backup, at)
	if err != nil {
		return err
	}
	state, err := snapshot.Open(ctx, history.Options{})
	if err != nil {
		return err
	}
	defer state.Close() //nolint:errcheck // nothing was spilled
	got, err := rows.Collect(state.Rows(ctx, format.AllKeys()))
	var want []rows.Row
	c.with(func() { want = c.read(format.AllKeys(), 0, at, false) })
	if err == nil && fmt.Sprint(got) != fmt.Sprint(want) {
		err = fmt.Errorf("at %d the backup has %v, but the cluster had %v", at, got, want)
	}
	return err
}

func (c *fakeCluster) mustRestore(moments ...hlc.Timestamp) {
	c.t.Helper()
	for _, at := range moments {
		if err := c.restores(at); err != nil {
			c.t.Fatal(err)
		}
	}
}

func (c *fakeCluster) expectTimelines(want int) {
	c.t.Helper()
	if list, err := c.backup.Timelines(c.t.Context()); err != nil || len(list) != want {
		c.t.Fatalf("timelines %v (%v), want %d", list, err, want)
	}
}
