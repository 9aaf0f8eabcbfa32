package agent

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The end of the log is the backup's latest state, so it must not fall inside a full restore or a
// recovery. Both store a marker before their first write, and remove it after their last. The log
// may therefore end at a timestamp only if a read of the markers that began after the timestamp was
// resolved finds none. The marker may also have just been removed, so an agent that has seen one,
// or has not been looking, first lets the resolved timestamp reach the present.
//
// A base backup is complete only once the log has passed it, so the same rule covers it.

const (
	// maxHeld is how long an agent buffers the writes of a restore before it releases the record.
	// The restore may be waiting for the checkpoint, but only while the record has an owner.
	maxHeld = 10 * time.Second
	// admitPause is the least time between two reads of the markers.
	admitPause = 50 * time.Millisecond
)

// blocking returns the marker of a recovery or else of a full restore, or nil.
func blocking(markers []record.Restore) (found *record.Restore) {
	for i, m := range markers {
		if m.IsRecovery() || m.Full && found == nil {
			found = &markers[i]
		}
	}
	return found
}

var (
	errRecovering = fmt.Errorf("%w, because a recovery is unfinished and the data is incomplete: finish flotilla recover", ErrPaused)
	errRestoring  = fmt.Errorf("%w, because a full restore is unfinished and the data is incomplete: finish or abandon flotilla restore", ErrPaused)
)

// pausedBy returns the ErrPaused for a result of blocking.
func pausedBy(marker *record.Restore) error {
	switch {
	case marker == nil:
		return nil
	case marker.IsRecovery():
		return errRecovering
	}
	return errRestoring
}

// checkComplete returns an ErrPaused if no tenure may begin. A recovery ends every timeline, so
// this is also the place to notice one that has not stored a marker.
func (a *agent) checkComplete(
	ctx context.Context, markers []record.Restore,
) (record.Recovery, error) {
	if err := pausedBy(blocking(markers)); err != nil {
		return record.Recovery{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	recovery, err := a.records.LastRecovery(ctx)
	if recovery.Pending {
		err = errRecovering
	}
	return recovery, err
}

// checkOwner returns errConflict if the record was taken over or rolled back, and otherwise the
// markers and the result of checkOwnData. A removed record is no error, because the last writes are
// still stored.
func (t *tenure) checkOwner(ctx context.Context) ([]record.Restore, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	stored := read(t, &t.stored)
	all, err := t.records.Read(ctx)
	for _, b := range all.Backups {
		if b.Name == stored.Name && (b.Owner != t.owner || b.Checkpoint < stored.Checkpoint) {
			return nil, errConflict
		}
	}
	if err == nil {
		err = t.checkOwnData(all.Mode)
	}
	return all.Restores, err
}

// completeNow returns a current timestamp at which the log may end.
func (t *tenure) completeNow(ctx context.Context) (hlc.Timestamp, error) {
	check := func() error {
		markers, err := t.checkOwner(ctx)
		if err == nil {
			err = t.noteLoads(ctx, markers)
		}
		return cmp.Or(err, pausedBy(blocking(markers)))
	}
	if err := check(); err != nil {
		return 0, err
	}
	now, err := t.clusterNow(ctx)
	if err != nil {
		return 0, err
	}
	return now, check()
}

// isData reports whether a change counts as a write of a restore. Before it loads anything, a full
// restore discards the cluster's history, touches a session, and waits for the log to pass that.
// Letting it pass is harmless, and saves the timeline.
func isData(key []byte) bool { return Stored(key) && key[0] != kv.SessionPrefix }

// admit passes the watch's resolved timestamps on to the log writer, where the log may end at them.
// It does not wait for an upload to be due, by when the cluster may be lost. It returns only with
// an error.
func (f *follower) admit(ctx context.Context) error {
	g := &gate{follower: f}
	for {
		err := f.retry(ctx, "read the restore markers", shortPause, nil,
			func() error { return g.step(ctx) })
		if err == nil {
			err = ctxtime.Sleep(ctx, admitPause)
		}
		if err != nil {
			return err
		}
		select {
		case <-f.wakeAdmit:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// gate is the state of follower.admit.
type gate struct {
	*follower
	floor     hlc.Timestamp // since then every read has succeeded and found no marker; or 0
	heldSince time.Time
}

func (g *gate) step(ctx context.Context) error {
	g.writerMu.Lock()
	offered, changed := g.offered, g.lastData > g.writer.Resolved()
	g.writerMu.Unlock()
	markers, err := g.checkOwner(ctx)
	if err == nil {
		err = g.noteLoads(ctx, markers)
	}
	marker := blocking(markers)
	if err != nil || marker != nil {
		g.floor = 0
	} else if g.floor == 0 {
		g.floor, err = g.clusterNow(ctx)
	}
	if err != nil {
		return err
	}
	g.update(func() { g.restoring = marker != nil })
	if marker == nil || g.heldSince.IsZero() {
		g.heldSince = time.Now()
	}
	if marker != nil && (marker.IsRecovery() || changed && time.Since(g.heldSince) >= maxHeld) {
		return pausedBy(marker)
	}
	if offered == 0 || changed && (marker != nil || offered < g.floor) {
		return nil
	}
	g.writerMu.Lock()
	g.writer.Add(core.Batch{Version: offered})
	g.writerMu.Unlock()
	g.update(func() { g.resolved = max(g.resolved, offered) })
	g.wakeLog.Give()
	return nil
}
