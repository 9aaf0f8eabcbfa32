package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// maxImportMarkers leaves half of the cluster's records for restores and recoveries.
const maxImportMarkers = 8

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
	all, err := retry(ctx, to, to.records.Restores)
	if err == nil {
		m.state.Began, err = to.now(ctx)
	}
	if err != nil {
		return err
	}
	if i := slices.IndexFunc(all, func(r record.Restore) bool { return r.Name == m.Name }); i >= 0 {
		first, _ := all[i].PartialLoad()
		m.state.Began = first.Began
		im.Note("finishing the interrupted bulk import of " + m.Description)
		m.Revision = all[i].Revision
	} else if len(all) >= maxImportMarkers {
		err = fmt.Errorf("%w: %d other imports or restores are unfinished", ops.ErrRefused, len(all))
	}
	holder := record.NewHolder(to.Conn, m.Header)
	if err == nil {
		err = holder.Put(ctx, m.encode())
	}
	if errors.Is(err, ops.ErrRefused) || errors.Is(err, client.ErrConflict) {
		im.Note(fmt.Sprintf("flotilla health will not report an interruption of this import: %v", err))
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
