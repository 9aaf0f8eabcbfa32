package agent

import (
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/placement/meta"
)

// logTick is how often the log writer is polled while the resolved timestamp does not advance.
const logTick = 500 * time.Millisecond

// The first attempt to upload a log file gets requestTimeout, plus its time at minUploadRate bytes
// per second. The target would retry for minutes, during which neither the status nor a standby
// would learn of the failure. Each timeout doubles the limit, up to maxUploadTime.
const (
	minUploadRate = 256 << 10
	maxUploadTime = time.Hour
)

var errBehind = errors.New("the log has fallen behind the cluster")

// writeLog extends the log, by watch where it can and by export where it must. It returns only with
// an error.
func (t *tenure) writeLog(ctx context.Context) error {
	behind := between(read(t, &t.checkpoint), writtenAt(read(t, &t.stored))) > t.Log.MaxLag
	for {
		if behind {
			if err := t.catchUp(ctx); err != nil {
				return err
			}
		}
		err := historyGone(t.follow(ctx))
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if t.final(err) || t.once() && !errors.Is(err, errBehind) {
			return err
		}
		t.Logger.Warn("the watch has ended; catching up by export", "reason", err)
		if behind = true; !errors.Is(err, errBehind) {
			if err := ctxtime.Sleep(ctx, shortPause); err != nil {
				return err
			}
		}
	}
}

// historyGone converts the error of a watch or export whose start has been collected.
func historyGone(err error) error {
	if errors.Is(err, client.ErrTooOld) {
		return &brokenError{reason: "the cluster has discarded the history after the checkpoint: the backup was too far behind, or the cluster was restored or recovered"}
	}
	return err
}

// catchUp extends the log to the present with one export. It is not paced, because it must be
// faster than the cluster's writes.
func (t *tenure) catchUp(ctx context.Context) error {
	from, began, all := read(t, &t.checkpoint), time.Now(), format.AllKeys()
	attempts := 0
	return t.retry(ctx, "catch up", longPause, t.reporter(&t.logError), func() error {
		if err := t.checkTarget(ctx); err != nil {
			return err
		}
		to, err := t.completeNow(ctx)
		if err != nil || to <= from {
			return t.reclaim(ctx, err, from) // a load's note may not fit either
		}
		if err := t.awaitLease(ctx, to); err != nil {
			return err
		}
		export := func(after hlc.Timestamp) rows.Iterator {
			return bulk.Export(ctx, t.ranges, bulk.ExportOptions{
				Start: all.Start, End: all.End, Versions: true, After: after, At: to,
				Timeout: requestTimeout, ReadAhead: after != to,
			})
		}
		// While a range is unavailable, each retry would upload all that precedes it again. An
		// empty interval visits every range and reads nothing.
		if attempts++; attempts > 1 {
			if _, err := export(to).Next(); err != nil && err != io.EOF {
				return err
			}
		}
		changes := storedRows{t.notingLoads(ctx, export(from))}
		defer changes.Close() //nolint:errcheck // never fails
		file, err := t.storeLog(ctx, from, to, changes)
		if err != nil {
			return t.reclaim(ctx, historyGone(err), to)
		}
		size := t.storedBytes(ctx, file)
		t.update(func() { t.checkpoint, t.resolved, t.logBytes = to, to, t.logBytes+size })
		t.wakeRenew.Give()
		t.Logger.Info("caught up", "from", timeOf(from), "to", timeOf(to),
			"size", humanize.Bytes(size), "took", time.Since(began).Round(time.Millisecond))
		return nil
	})
}

// storeLog uploads a log file, and remembers it for checkWriters.
func (t *tenure) storeLog(
	ctx context.Context, from, to hlc.Timestamp, changes rows.Iterator,
) (format.Object, error) {
	t.update(func() { t.uploads[to] = true })
	return t.Backup.WriteLog(ctx, t.timeline, from, to, changes)
}

// storedBytes returns the size of a log file with its parts. It only schedules base backups, so a
// manifest that cannot be read is ignored.
func (t *tenure) storedBytes(ctx context.Context, file format.Object) int64 {
	if file.Kind == format.KindLogManifest {
		parts, _ := t.Backup.ReadManifest(ctx, file)
		for _, p := range parts {
			file.Size += p.Object.Size
		}
	}
	return file.Size
}

// storedRows drops the rows that backups do not hold.
type storedRows struct{ rows.Iterator }

func (s storedRows) Next() (rows.Row, error) {
	for {
		if row, err := s.Iterator.Next(); err != nil || Stored(row.Key) {
			return row, err
		}
	}
}

// follower connects one watch to a LogWriter. The watch never waits for an upload, so a slow target
// fills the writer's bounded buffer and not those of the client.
type follower struct {
	*tenure
	began    time.Time
	writerMu sync.Mutex
	writer   *LogWriter
	offered  hlc.Timestamp // the watch's resolved timestamp, which admit passes on
	lastData hlc.Timestamp // of the newest change for which isData holds

	wakeAdmit signal.Signal
	idle      atomic.Bool // nothing is waiting for the resolved timestamp
}

// follow extends the log from a watch until the watch ends, and returns why it did. Everything that
// was admitted is in the target by then, unless the error is an upload's.
func (t *tenure) follow(ctx context.Context) error {
	from := read(t, &t.checkpoint)
	f := &follower{tenure: t, began: time.Now(), wakeAdmit: signal.New()}
	f.writer = NewLogWriter(t.Log, time.Since(t.started), from)
	watching, stop := context.WithCancelCause(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer stop(nil)
	watch := NewWatch(from)
	watch.Idle, watch.Hurried = f.idle.Load, t.once()
	running.Go(func() { stop(t.ranges.Watch(watching, watch, f.add)) })
	running.Go(func() { stop(f.admit(watching)) })
	tick := time.NewTicker(logTick)
	defer tick.Stop()
	for {
		ended := context.Cause(watching)
		if ended != nil {
			running.Wait()
		}
		file, behind := f.next(ended != nil)
		if behind {
			stop(errBehind)
		}
		if file != nil {
			if err := f.upload(ctx, file); err != nil {
				return err
			}
			continue
		}
		if ended != nil {
			return ended
		}
		select {
		case <-t.wakeLog:
		case <-tick.C:
		case <-watching.Done():
		}
	}
}

// add receives a batch of the watch.
func (f *follower) add(b core.Batch) error {
	f.writerMu.Lock()
	if b.Version > max(f.offered, f.writer.Resolved()) {
		f.offered = b.Version
		f.wakeAdmit.Give()
	}
	for i := range b.Changes {
		c := &b.Changes[i]
		if c.Version > f.lastData && isData(c.Key) {
			f.lastData = c.Version
		}
		if string(c.Key) == meta.BackupsKey {
			f.loadNotes.history.add(decodeLoads(c.Version, c.Value))
		}
	}
	f.writer.Add(core.Batch{Changes: b.Changes})
	full := f.writer.Behind(0)
	f.writerMu.Unlock()
	if full {
		return errBehind
	}
	return nil
}

// next returns the file to upload, if any, and whether the watch must end.
func (f *follower) next(last bool) (file *LogFile, behind bool) {
	wanted, clusterTime := read(f.tenure, &f.wanted), writtenAt(read(f.tenure, &f.stored))
	if time.Since(f.began) < f.Log.MaxLag {
		clusterTime = 0 // after a long catch-up, a watch starts out behind
	}
	f.writerMu.Lock()
	defer f.writerMu.Unlock()
	w, now := f.writer, time.Since(f.started)
	f.idle.Store(!w.Waiting() && wanted <= w.Resolved())
	if last || w.Checkpoint() < wanted && wanted <= w.Resolved() {
		return w.Flush(now), w.Behind(clusterTime)
	}
	return w.Next(now), w.Behind(clusterTime)
}

func (f *follower) upload(ctx context.Context, file *LogFile) error {
	if err := f.awaitLease(ctx, file.To); err != nil {
		return err
	}
	sorted := file.Rows()
	var stored format.Object
	limit := requestTimeout + time.Duration(file.bytes/minUploadRate)*time.Second
	err := f.retry(ctx, "upload the log", shortPause, f.reporter(&f.logError), func() (err error) {
		attempt, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		stored, err = f.storeLog(attempt, file.From, file.To, rows.FromSlice(sorted))
		if attempt.Err() != nil {
			limit = min(2*limit, maxUploadTime)
		}
		return f.reclaim(ctx, err, file.To)
	})
	if err != nil {
		return err
	}
	f.writerMu.Lock()
	f.writer.Uploaded()
	checkpoint := f.writer.Checkpoint()
	f.writerMu.Unlock()
	size := f.storedBytes(ctx, stored)
	f.update(func() { f.checkpoint, f.logBytes = checkpoint, f.logBytes+size })
	return nil
}
