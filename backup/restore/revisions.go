package restore

import (
	"bytes"
	"context"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
)

// shortKeyspaces are the keyspaces that may continue on the short clock in another cluster, by
// name. The value is keyspaces.Options.UnusedAt.
type shortKeyspaces map[string]hlc.Timestamp

// findShortKeyspaces returns those whose head is short at the end of the backup, whichever moment
// is restored, because clients have seen the later revisions too. A removed keyspace does not
// count: a new one with its name starts at microseconds. That waits until every backup has recorded
// the removal.
func (r *run) findShortKeyspaces(ctx context.Context, b *format.Backup) shortKeyspaces {
	c := r.contents
	if r.sameCluster || r.standby != nil || len(c.Losses) > 0 {
		return nil
	}
	var heads []string
	for _, k := range c.keyspaces {
		if head := string(kv.KeyspaceHead(k.Name)); c.configs[head].head.Short {
			heads = append(heads, head)
		}
	}
	configs := c.configs
	if len(heads) > 0 && c.At < c.Checkpoint {
		latest, err := c.readUsers(ctx, b, false, heads)
		if err != nil || latest.damaged {
			return nil // microseconds are always safe
		}
		configs = latest.configs
	}
	short := shortKeyspaces{}
	for _, head := range heads {
		if h := configs[head].head; h.Short && !h.Removed {
			short[head[1:len(head)-1]] = 0
		}
	}
	return short
}

// markUnused finds the names that the cluster has never had. REQUIRES: the cluster is offline.
func (s shortKeyspaces) markUnused(ctx context.Context, c *cluster) error {
	if len(s) == 0 {
		return nil
	}
	now, err := c.now(ctx)
	if err != nil {
		return err
	}
	// The ranges know of a new keyspace before the driver does, and the driver still lists a
	// removed one until it has learned where its name is kept.
	heads, err := c.keyspaceHeads(ctx)
	if err != nil {
		return err
	}
	span := prefixSpan(kv.KeyspacePrefix)
	request := &adminpb.ListRangesRequest{Start: span.Start, End: span.End}
	ranges, err := ops.ListPages(request, func() (*adminpb.ListRangesReply, error) {
		return callAdmin(ctx, c, adminpb.AdminClient.ListRanges, request)
	})
	if err != nil {
		return err
	}
	for name := range s {
		head := kv.KeyspaceHead(name)
		_, exists := slices.BinarySearchFunc(heads, head, bytes.Compare)
		if !exists && !slices.ContainsFunc(ranges, func(r *adminpb.RangeInfo) bool {
			d := r.GetDescriptor_()
			return bytes.Equal(d.GetStart(), head) ||
				d.Holds(head) && descriptor.MayHaveHeld(d, head)
		}) {
			s[name] = now
		}
	}
	return nil
}
