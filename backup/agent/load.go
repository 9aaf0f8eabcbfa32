package agent

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// A partial restore or a bulk import does not pause the backup, which must keep protecting all
// other keys. Its marker would be lost with the cluster, so the target gets a note, and a restore
// of such a moment says that the data is incomplete.

// loadNotes is a tenure's copy of the last such note.
type loadNotes struct {
	mu   sync.Mutex
	last *format.Load // nil until it has been read
	// listed is what last lists. It is nil unless this tenure has written it.
	listed []format.Loading
	// history has what the log has shown of the markers.
	history loadHistory
}

func loadsOf(markers []record.Restore) (loads []format.Loading) {
	for _, m := range markers {
		if l, ok := m.PartialLoad(); ok {
			loads = append(loads, format.Loading{
				Prefix: l.Destination, Began: l.Began, Closed: m.Closed, ClosedAt: l.ClosedAt,
			})
		}
	}
	return loads
}

// noteLoads brings the note up to date with markers that were just read. Call it before the log may
// pass that read. The log must wait after a failure, or a restore would take half a load for
// complete data.
func (t *tenure) noteLoads(ctx context.Context, markers []record.Restore) error {
	ctx, cancel := context.WithTimeout(ctx, targetTimeout)
	defer cancel()
	if err := t.updateLoadNote(ctx, loadsOf(markers)); err != nil {
		return fmt.Errorf("note whether a load is unfinished: %w", err)
	}
	return nil
}

func (t *tenure) updateLoadNote(ctx context.Context, loads []format.Loading) error {
	n := &t.loadNotes
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.last == nil {
		all, err := t.Backup.Loads(ctx)
		if err != nil {
			return err
		}
		if n.last, n.listed = new(format.Load), nil; len(all) > 0 {
			n.last = &all[len(all)-1]
		}
	}
	loads, ended := n.history.complete(loads)
	old := *n.last
	if open := old.Sequence != 0 && old.To == 0; open == (loads != nil) && ended == 0 &&
		slices.EqualFunc(n.listed, loads, format.Loading.Equal) {
		return nil
	}
	now, err := t.clusterNow(ctx)
	if err != nil {
		return err
	}
	next := format.Load{Sequence: old.Sequence + 1, From: old.From}
	n.last = nil // a write that fails may still have been stored
	if loads == nil {
		next.To = now
		err = t.Backup.WriteNote(ctx, next)
	} else {
		// Otherwise the log still ends inside the last period.
		if checkpoint := read(t, &t.checkpoint); !old.Unfinished(checkpoint) {
			next.From = checkpoint
		}
		for _, l := range loads { // the log may be past the start of one that no read has found
			next.From = min(next.From, cmp.Or(l.Began, next.From))
		}
		err = t.Backup.WriteLoad(ctx, next, format.LoadList{Seen: now, Loads: loads})
	}
	if err == nil {
		n.last, n.listed = &next, loads
		n.history.forget(ended)
		// Or the latest state of an idle cluster would seem to be inside a load that has ended.
		t.update(func() { t.wanted = max(t.wanted, now) })
		t.wakeLog.Give()
	}
	return err
}
