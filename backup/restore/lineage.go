package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// With two sites, a backup's latest state need not be current. Until a promoted cluster has a base
// backup, it is from that cluster's last time as the primary, or from a drill that release 0.5.0
// has stored. Such a state must not replace real data.
//
// An agent notes that in its backup (format.Overwrite). The other checks here serve backups without
// a note. A promotion waits until its cluster's clock has passed its version, and then causes a new
// timeline, so only a timeline above that version can descend from it.

// checkLatest refuses a state that may not be the newest real one, unless the user has chosen its
// moment.
func (c *contents) checkLatest(ctx context.Context, b *format.Backup, result *Result) error {
	outdated, drill, err := b.Overwritten(ctx, c.Timeline, c.At)
	switch c.outdated = outdated; {
	case drill && c.o.At == 0:
		return ops.Errorf(client.ErrConflict, "the latest state in %v is that of a drill: use the primary's backup, or after a promotion wait until flotilla health passes there; only flotilla restore --at %d reads the drill's data", b.Target(), uint64(c.At))
	case drill:
		result.warnf("the cluster was open for a drill at that moment, so this is not the primary's data")
	}
	if err != nil || c.o.At != 0 {
		return err
	}
	promotions, err := b.Promotions(ctx)
	var why string
	switch c.promoted = promotions[c.Timeline]; {
	case err != nil, c.o.follows, result.Resumed:
		// A standby makes its own checks, and an interrupted restore has fixed its moment.
		return err
	case c.promoted != 0:
		why = fmt.Sprintf("a standby has taken over from its cluster as of %s; use the new primary's backup", FormatTime(c.promoted))
	case c.outdated:
		why = "its cluster has become a standby since; use the other site's backup"
	case c.Checkpoint > c.At:
		why = fmt.Sprintf("the log goes on to %s after a gap, but has no base backup yet; if the cluster still runs, let the agent finish one", FormatTime(c.Checkpoint))
	default:
		return nil
	}
	return ops.Errorf(client.ErrConflict, "the backup's latest state, of %s, may not be the current one: %s, or choose that state with --at %d", FormatTime(c.At), why, uint64(c.At))
}

// tookOverFrom reports whether the cluster was last promoted from the primary that wrote a state.
// That primary may have begun a later timeline, which the promotion's notes then cover too.
func (c *cluster) tookOverFrom(state *contents) bool {
	p := c.mode.Record().GetPromoted()
	return !p.GetDrill() && p.GetBackup() == state.backupID &&
		(p.GetTimeline() == uint64(state.Timeline) || state.promoted != 0)
}

// checkLineage returns an error unless the backup's latest state may replace the cluster's data.
func (s *standby) checkLineage(ctx context.Context, c *contents) error {
	r, followed := s.mode.Record(), s.progress()
	if r.InDrill() {
		followed = r.Promoted
	}
	if s.needsEmpty || followed.GetBackup() == s.backup.ID() {
		return nil // the cluster has no data from any other source
	}
	var early, primary bool
	var err error
	switch {
	case followed != nil:
		early = uint64(c.At) < followed.Applied
	case r.GetDemoted():
		early, err = s.precedesDemotion(ctx, c)
	default:
		primary, err = s.seemsPrimaryOf(ctx, c)
	}
	offline := r.GetWanted().GetMode() == mode.Offline
	if primary && offline {
		early = s.servedAfter(c)
	}
	switch outdated := early || c.outdated || c.Checkpoint > c.At; {
	case err != nil:
		return err
	case outdated && !s.o.AllowOutdated:
		return ops.Errorf(client.ErrConflict, "the latest state in %v, of %s, is outdated, and must not replace this cluster's data: check --context and --backup; after a promotion, start the new primary's backup, and wait until flotilla health passes there and the backup has a later state, which takes a minute if it is idle; if the backup cannot advance, check that no drill was running at the time above, and then add --allow-outdated, which discards this cluster's newer data", s.backup.Target(), FormatTime(c.At))
	case primary && !offline:
		return ops.Errorf(client.ErrConflict, "this cluster is a serving primary, and %v seems to be the backup of its standby: check --context and --backup; to overwrite this cluster anyway, first run flotilla mode offline, and then wait until the backup has a later state, or add --allow-outdated", s.backup.Target())
	case outdated:
		s.log.Warn("copying an outdated state, which discards any newer data", "as_of", FormatTime(c.At))
	}
	return nil
}

// checkLineage is the same for a restore, unless the user has chosen its moment.
func (r *run) checkLineage(ctx context.Context) (err error) {
	if r.standby != nil || !r.o.Replace || r.o.At != 0 || r.result.Resumed {
		return nil
	}
	if r.cluster.tookOverFrom(r.contents) {
		return ops.Errorf(client.ErrConflict, "this cluster has taken over from the backup's, so the backup lacks its writes since then: use this cluster's own backup, or choose that state with --at %d", uint64(r.contents.At))
	}
	var early, primary bool
	if r.sameCluster {
		p := r.cluster.mode.Record().GetPromoted()
		early = !p.GetDrill() && uint64(r.contents.At) < p.GetSnapshot()
	} else if early, err = r.cluster.precedesDemotion(ctx, r.contents); err == nil {
		primary, err = r.cluster.seemsPrimaryOf(ctx, r.contents)
	}
	if early {
		return ops.Errorf(client.ErrConflict, "the backup's latest state, of %s, precedes the last promotion, and may be a drill's: wait for the new primary's base backup, or choose that state with --at %d", FormatTime(r.contents.At), uint64(r.contents.At))
	}
	if primary {
		return ops.Errorf(client.ErrConflict, "the backup seems to be of a copy of this cluster, and may hold a standby's drill: use this cluster's own backup, or choose that state with --at %d", uint64(r.contents.At))
	}
	return err
}

// precedesDemotion reports whether the cluster is an old primary, and a state is from before its
// standby took over. The current state of an unrelated cluster is not.
func (c *cluster) precedesDemotion(ctx context.Context, state *contents) (bool, error) {
	r := c.mode.Record()
	switch version := r.GetSeenPromotion(); {
	case !r.GetDemoted():
		return false, nil
	case version <= r.GetVoidPromotion():
		// The promotion's version is unknown, and may be long before a demotion by hand.
		return c.servedAfter(state), nil
	case uint64(state.Timeline) > version:
		return false, nil
	case uint64(state.At) <= version:
		return true, nil
	}
	return c.beganAsCopy(ctx, state)
}

// servedAfter reports whether an offline cluster stopped later than a state. That it has no newer
// write proves nothing, because a drill also lacks the primary's writes from during the drill.
func (c *cluster) servedAfter(state *contents) bool {
	r := c.mode.Record()
	// An unfinished change has no version, but its epoch is the time at which it began.
	return uint64(state.At) < cmp.Or(r.GetVersion(), r.GetWanted().GetEpoch())
}

// seemsPrimaryOf reports whether the cluster knows of no promotion, and a state seems to be that of
// its standby. A stopped agent may have missed one, so Options.SkipBackupCheck ignores its backup.
func (c *cluster) seemsPrimaryOf(ctx context.Context, state *contents) (bool, error) {
	if c.mode.Record().GetDemoted() {
		return false, nil
	}
	all, err := retry(ctx, c, c.records.Backups)
	if !slices.ContainsFunc(all, func(b record.Backup) bool {
		return (agentRuns(&b) || !state.o.SkipBackupCheck) && b.Timeline < state.Timeline.String()
	}) {
		return false, err
	}
	return c.beganAsCopy(ctx, state)
}

// beganAsCopy reports whether a state's timeline began with a key that the cluster has too. That is
// only an indication, but a backup does not record which cluster its own has followed.
func (c *cluster) beganAsCopy(ctx context.Context, state *contents) (bool, error) {
	span := state.o.span().Intersect(
		format.Span{Start: []byte{kv.KeyspacePrefix}, End: []byte{kv.EndPrefix}})
	found := errors.New("found")
	err := eachPair(state.Rows(ctx, span), c.export(ctx, span, 0), func(saved, own rows.Row) error {
		if !saved.Deleted && !own.Deleted && !kv.IsKeyspaceHead(saved.Key) &&
			saved.Timestamp < hlc.Timestamp(state.Timeline) {
			return found
		}
		return nil
	})
	if errors.Is(err, found) {
		return true, nil
	}
	return false, err
}
