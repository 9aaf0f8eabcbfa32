package restore

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
)

// smallKeyspaceBytes is the size up to which a keyspace is read into memory, so that it can be
// loaded while the next ones are read. It counts rowMemory for each row.
const smallKeyspaceBytes, rowMemory = 1 << 20, 128

// creationsInFlight is 1 because consecutive keyspaces are split off the same range. It refuses a
// split during another and keeps no queue, so later creations could starve an earlier one.
const creationsInFlight = 1

// keyspaceLoads is the loading of all keyspaces in a backup.
type keyspaceLoads struct {
	*run
	ctx       context.Context
	group     *errgroup.Group
	creations *semaphore.Weighted
	mu        sync.Mutex // guards run.loaded and run.result, and serializes the progress reports
}

// loadSavedKeyspaces loads the keyspaces that the backup has.
func (r *run) loadSavedKeyspaces(ctx context.Context) error {
	l := &keyspaceLoads{run: r, creations: semaphore.NewWeighted(creationsInFlight)}
	l.group, l.ctx = errgroup.WithContext(ctx)
	l.group.SetLimit(callsInFlight)
	source := r.contents.keyspaceRows(ctx, func([]byte) {})
	err := keyspaces.Each(source, l.start)
	return errors.Join(cmp.Or(l.group.Wait(), err), source.Close())
}

// start loads a keyspace, in the background if it is small.
func (l *keyspaceLoads) start(name string, source rows.Iterator) error {
	if info, _ := find(l.contents.keyspaces, name); info.Check() != nil {
		return nil
	}
	var first []rows.Row
	for size := 0; size < smallKeyspaceBytes; {
		row, err := source.Next()
		if err == io.EOF {
			load := l.newLoad(name)
			l.group.Go(func() error { return load(rows.FromSlice(first)) })
			return context.Cause(l.ctx)
		} else if err != nil {
			return err
		}
		first, size = append(first, row.Clone()), size+len(row.Key)+len(row.Value)+rowMemory
	}
	return l.newLoad(name)(rows.Merge(rows.FromSlice(first), source))
}

// newLoad reserves the next place in the result, and returns the function that fills it.
func (l *keyspaceLoads) newLoad(name string) func(rows.Iterator) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	place := len(l.result.Keyspaces)
	l.result.Keyspaces = append(l.result.Keyspaces, KeyspaceResult{})
	var counted int64
	note := func(k keyspaces.Result) {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.result.Keyspaces[place] = KeyspaceResult{
			Name: k.Name, Keys: k.Keys, Leases: k.Leases, Revision: k.Revision,
			Written: k.Written, Unchanged: k.Unchanged, Deleted: k.Deleted,
		}
		l.loaded, counted = l.loaded+k.Bytes-counted, k.Bytes
		l.progress(0)
	}
	o := keyspaces.Options{
		// A resumed restore finds the keyspaces that it has loaded already.
		Name: l.o.As, Replace: l.o.Replace || l.result.Resumed, DryRun: l.o.DryRun,
		Revision: l.o.Revision, SameCluster: l.sameCluster, Timeout: l.cluster.Timeout,
		NewLeaseIDs: true, Progress: note, Creations: l.creations, KeepAuth: !l.o.RollBackAccess,
	}
	o.UnusedAt, o.ShortRevisions = l.short[name]
	return func(source rows.Iterator) error {
		loaded, err := keyspaces.Load(l.ctx, l.cluster.Client, source, o)
		note(loaded)
		return err
	}
}
