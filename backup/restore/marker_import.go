package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// maxImportMarkers leaves half of the cluster's records for restores and recoveries.
const maxImportMarkers = 8

// importPollInterval is how often an import checks whether there is room for its marker.
const importPollInterval = time.Second

// Import describes a bulk import, which is as incomplete as a restore until it ends.
type Import struct {
	// Digest identifies the keys, and Prefix is the internal prefix that they share.
	Digest uint64
	Prefix []byte
	Keys   int64
	// Timeout limits each request.
	Timeout time.Duration
	// Note receives messages for the user.
	Note func(text string)
}

// MarkImport calls load under a marker, which stays unless load succeeds. Imports do not exclude
// each other: a second one of the same keys takes the marker over.
func MarkImport(
	ctx context.Context, c *client.Client, im Import, load func(context.Context) error,
) error {
	if im.Keys == 0 {
		return load(ctx)
	}
	to, prefix := newCluster(c, im.Timeout), im.Prefix[:min(len(im.Prefix), maxMarkedPrefix)]
	m := &marker{state: markerState{Request: "import", Load: record.Load{Destination: prefix}}}
	m.Name, m.Owner = fmt.Sprintf("%s%016x", record.ImportMarker, im.Digest), record.NewOwner()
	m.Description = fmt.Sprintf("%s with the prefix %.80q", humanize.Plural(im.Keys, "record"), prefix[1:])
	m.Advice = "import the same keys again with flotilla kv import --bulk, or keep the data as it is with flotilla kv import --abandon"
	holder, err := to.claimImport(ctx, m, im.Note)
	if errors.Is(err, client.ErrConflict) { // its marker stays unless it loads all of these keys
		im.Note(fmt.Sprintf("another import of the same keys has the marker: %v", err))
		return load(ctx)
	} else if err != nil {
		return err
	}
	renew := func(ctx context.Context) error {
		_ = holder.Renew(ctx) // the import continues if its marker is taken over
		return nil
	}
	if err := record.RenewDuring(ctx, record.RenewEvery, renew, load); err != nil {
		m.Owner = "" // so that the health check reports it at once
		m.Refused = errors.Is(err, bulk.ErrQuota)
		holder.Stop(ctx, m.stopped)
		return err
	}
	if err := holder.Remove(ctx); !errors.Is(err, client.ErrConflict) {
		return err
	}
	return nil
}

// claimImport stores the marker of an import. If there are too many, it waits for one that is
// running to end.
func (c *cluster) claimImport(
	ctx context.Context, m *marker, note func(string),
) (*record.Holder, error) {
	for waited, refused := false, false; ; {
		all, err := c.overlapping(ctx, &marker{})
		if err == nil {
			m.state.Began, err = c.now(ctx)
		}
		if err != nil {
			return nil, err
		}
		own := slices.IndexFunc(all, func(other *marker) bool { return other.Name == m.Name })
		if own >= 0 {
			first, _ := all[own].PartialLoad()
			m.state.Began, m.Revision = first.Began, all[own].Revision
			note("finishing the interrupted bulk import of " + m.Description)
		}
		switch {
		case own >= 0 || len(all) < maxImportMarkers:
			holder := record.NewHolder(c.Conn, m.Header)
			// Imports that start together can take the last records. The next read shows that.
			if err := holder.Put(ctx, m.encode()); refused || !errors.Is(err, ops.ErrRefused) {
				return holder, err
			}
			refused = true
		case !slices.ContainsFunc(all, (*marker).running):
			return nil, ops.Errorf(ops.ErrRefused, "%d other imports or restores were interrupted: finish those that flotilla health lists, or run flotilla kv import --abandon", len(all))
		case !waited:
			waited = true
			note(fmt.Sprintf("waiting for one of %d other imports or restores to end", len(all)))
		}
		if err := ctxtime.Sleep(ctx, importPollInterval); err != nil {
			return nil, err
		}
	}
}

// AbandonImports removes the markers of all bulk imports that are not running, and names them.
func AbandonImports(
	ctx context.Context, c *client.Client, timeout time.Duration,
) (abandoned []string, err error) {
	to := newCluster(c, timeout)
	all, err := to.overlapping(ctx, &marker{})
	if err != nil {
		return nil, err
	}
	err = ops.Errorf(client.ErrNotFound, "no bulk import is unfinished")
	for _, m := range all {
		switch {
		case !m.IsImport():
		case m.running():
			err = ops.Errorf(client.ErrConflict, "%s is running, or was killed less than %v ago: try again", m.Subject(), ownerGone)
		default:
			if err := to.remove(ctx, m); err != nil {
				return abandoned, err
			}
			abandoned = append(abandoned, m.Subject())
		}
	}
	if len(abandoned) > 0 {
		return abandoned, nil
	}
	return nil, err
}
