package restore

import (
	"context"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Clients continue in another cluster only if it names theirs as a predecessor (package
// server/api). A real promotion and a restore with Options.TakeOver therefore record the backup's
// cluster, and that cluster's own predecessors, for clients that were idle throughout its life.
// Becoming a standby clears the list, or a later drill would admit the primary's clients.

// maxPredecessors limits the list, which every response of the public API carries.
const maxPredecessors = 16

// addPredecessors puts clusters at the front of a record's list. It skips 0, which is unknown.
func addPredecessors(r *metapb.ModeRecord, clusters []uint64) {
	var all []uint64
	for _, id := range slices.Concat(clusters, r.Predecessors) {
		if id != 0 && len(all) < maxPredecessors && !slices.Contains(all, id) {
			all = append(all, id)
		}
	}
	r.Predecessors = all
}

// takeOverClients implements Options.TakeOver. It runs under the marker, so that a resumed restore
// repeats it.
func (r *run) takeOverClients(ctx context.Context, b *format.Backup) error {
	earlier, err := b.Predecessors(ctx)
	if err != nil {
		return err
	}
	return r.cluster.mode.Update(ctx, func(record *metapb.ModeRecord) {
		addPredecessors(record, append([]uint64{uint64(b.Cluster())}, earlier...))
	})
}

// notePrimary edits the record of a cluster that is a standby.
func (s *standby) notePrimary(r *metapb.ModeRecord) {
	r.Predecessors = nil
	if s.backup != nil && s.backup.ID() == r.Standby.Backup {
		r.Standby.Cluster = uint64(s.backup.Cluster())
	}
}

// openToClients ends a promotion.
func (p *promotion) openToClients(ctx context.Context) error {
	var earlier []uint64
	if !p.options.AsIs && !p.options.Drill {
		limited, cancel := p.Limit(ctx)
		defer cancel()
		var err error
		if earlier, err = p.backup.Predecessors(limited); err != nil {
			p.warnf("cannot read which clusters the primary had replaced (%v): restart any client that has been idle since then", err)
		}
	}
	return p.mode.Set(ctx, mode.ReadWrite, "", func(r *metapb.ModeRecord) {
		if r.Promoted, r.Standby = r.Standby, nil; !r.Promoted.GetDrill() {
			addPredecessors(r, append([]uint64{r.Promoted.GetCluster()}, earlier...))
		}
	})
}
