package api

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/kvservice"
)

// viewCallsHeader lists the reads of a request that begin a view, by their indexes in the batch. It
// is a header because the previous release refuses unknown fields.
const (
	viewCallsHeader = "Flotilla-View-Calls"
	viewCallsKey    = "flotilla-view-calls" // in gRPC metadata
)

// noteViewCalls takes the values of a request's viewCallsHeader.
func (c *call) noteViewCalls(values []string) (err error) {
	c.views, err = parseIndexes(viewCallsHeader, values)
	return err
}

func (c *call) beginsView() bool {
	_, listed := slices.BinarySearch(c.views, c.inBatchAt)
	return listed
}

// collectClocks returns a view's snapshot. It has every acknowledged write, except perhaps in the
// uncovered spans, whose ranges are unavailable. Reads of those must be confirmed.
func (c *call) collectClocks() (snapshot uint64, uncovered []kv.Check, _ error) {
	at, uncovered, failed, cause := plumbing.CollectClocks(c.ctx, c.s.env)
	uncovered = kvservice.RedactUncovered(uncovered, c.caller.Permissions()) // tokens have them
	return uint64(at), uncovered, friend.Static[client.Client]().Failure("read", nil, &failed, cause)
}

// isScan reports whether a read is one span without a limit. Its first page checks the whole span,
// so all of its pages together are strictly serializable.
func isScan(r *apipb.ReadRequest) bool {
	return r.Limit == 0 && len(r.Spans) == 1 && len(r.Keys) == 0
}

// firstPage fills the first page of a read in a read-only transaction, which checks only what the
// page has consumed: the rest of a span may be endless, and holding it would delay all its writers.
// If more pages follow, the snapshot must therefore also be at or above a view's, unless it is
// current for the rest anyway. It usually is if all keys are in one range.
//
// Collecting clocks after the read nearly always means reading again. A caller whose last read has
// needed them probably does again, so its reads collect first.
func (c *call) firstPage(
	p *page, r *apipb.ReadRequest, checks []kv.Check, fill func(reader) error,
) (err error) {
	var floor uint64
	var uncovered []kv.Check
	limited := r.Limit > 0 && len(r.Spans) > 0
	if limited && c.conn.paged.Load() {
		floor, uncovered, err = c.collectClocks()
	}
	for internal, needsView := friend.Static[client.Client](), false; err == nil; {
		err = c.runner.Txn(c.ctx, func(tx *client.Tx) error {
			internal.ReadOnly(tx)
			err := fill(tx)
			needsView = p.full && !isScan(r) && !internal.IsCurrentFor(tx, checks)
			return err
		})
		if limited {
			c.conn.paged.Store(needsView)
		}
		if err != nil || !needsView {
			return err
		}
		if floor == 0 {
			floor, uncovered, err = c.collectClocks()
		}
		if err == nil && p.next.snapshot >= floor {
			p.next.uncovered = within(hullOf(checks), uncovered)
			return nil
		}
	}
	return err
}

// within returns the parts of spans that lie in outer.
func within(outer kv.Check, spans []kv.Check) (parts []kv.Check) {
	for _, span := range spans {
		span.Key = slices.MaxFunc([][]byte{span.Key, outer.Key}, bytes.Compare)
		if span.End = earlierEnd(span.End, outer.End); bytes.Compare(span.Key, span.End) < 0 {
			parts = append(parts, span)
		}
	}
	return parts
}
