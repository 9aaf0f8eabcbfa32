package restore

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// ownerGone is how long a marker must go without a renewal before its restore counts as killed.
	ownerGone = 2*record.RenewEvery + time.Second
	// maxMarkedPrefix is the length to which a marker shortens its destination. Destinations that
	// differ only after it count as overlapping.
	maxMarkedPrefix = kv.MaxClosedPrefix

	advice       = "run the same flotilla restore command again to finish it, or add --abandon to keep the data as it is"
	closedAdvice = "run the same flotilla restore command again to finish it, or add --abandon to reopen the prefix with its data as it is"
)

// markerState is what a marker stores for a later run. Fields may only be added.
type markerState struct {
	// Request is a hash of what the restore was asked to do.
	Request string `json:"request"`
	record.Load
	Phase phase `json:"phase,omitempty"`
	// Offline is set if the restore holds the cluster's mode.
	Offline bool `json:"offline,omitempty"`

	Undo       hlc.Timestamp `json:"undo,omitempty"`
	UndoTarget string        `json:"undo_target,omitempty"`
	// Timeline is the history that is being restored, or 0 in a marker of release 0.3.0.
	Timeline format.Timeline `json:"timeline,omitempty"`
	// Stopped is set by a restore that fails, so that the next one need not wait for ownerGone.
	Stopped bool `json:"stopped,omitempty"`
}

// phase is how far a restore has got.
type phase string

const (
	// phaseClosing precedes the last checks of a restore of a prefix, which has written nothing.
	phaseClosing phase = "closing"
	phaseLoading phase = ""
	// phaseLoaded follows the last write. Clients may have been admitted to some of the keys.
	phaseLoaded phase = "loaded"
)

// loadedSuffix ends the request of a marker in phaseLoaded. Release 0.7.0 knows no phases, and must
// not resume it.
const loadedSuffix = " loaded"

// marker is the record of an unfinished restore.
type marker struct {
	record.Restore
	state markerState
}

func newMarker(o *Options, source format.ClusterID) *marker {
	destination := o.Destination()
	prefix := destination.internalPrefix()
	m := &marker{state: markerState{
		Request: fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%v %q %q %q %q %t",
			source, o.Prefix, o.Keyspace, o.As, o.AtText, o.Replace))),
		Load: record.Load{
			Destination: prefix[:min(len(prefix), maxMarkedPrefix)], Began: record.NotLoading,
		},
	}}
	m.Name, m.Owner, m.Advice = fmt.Sprintf("%x", sha256.Sum256(prefix)), record.NewOwner(), advice
	if o.Undelete { // not in the hash, which must stay that of earlier releases
		m.state.Request += " undelete"
	}
	if o.RollBackAccess {
		m.state.Request += " access"
	}
	m.Full = o.Everything()
	if o.AtText != "" { // the next run must spell it the same way
		m.Advice += fmt.Sprintf(" (the command had --at %q)", o.AtText)
	}
	return m
}

// setTimeline fails if an interrupted run has written the keys of another history.
func (m *marker) setTimeline(t format.Timeline) error {
	if first := m.state.Timeline; first != 0 && first != t {
		return ops.Errorf(client.ErrConflict, "it began with another timeline than %v: pass --timeline %v", t, first)
	}
	m.state.Timeline = t
	return nil
}

func (m *marker) running() bool { return !m.state.Stopped && m.Silence < ownerGone }

func (m *marker) covers(o *marker) bool {
	return bytes.HasPrefix(o.state.Destination, m.state.Destination)
}

// overlapping returns the cluster's markers whose destination overlaps that of m. A marker that
// cannot be decoded overlaps everything.
func (c *cluster) overlapping(ctx context.Context, m *marker) (list []*marker, err error) {
	all, err := retry(ctx, c, c.records.Restores)
	for _, r := range all {
		other := &marker{Restore: r}
		if json.Unmarshal(r.State, &other.state) != nil {
			other.state = markerState{}
		}
		if m.covers(other) || other.covers(m) {
			list = append(list, other)
		}
	}
	return list, err
}

// interrupted returns the markers that overlap m, once their restores are known to have ended. It
// fails if one is still running. Only time tells a killed restore from a running one.
func (c *cluster) interrupted(ctx context.Context, m *marker, o *Options) ([]*marker, error) {
	revisions := map[string]uint64{}
	for {
		list, err := c.overlapping(ctx, m)
		if err != nil {
			return nil, err
		}
		waiting := false
		for _, other := range list {
			if other.IsRecovery() { // finishing it later would write over the restored data
				return nil, ops.Errorf(client.ErrConflict, "%s are not written back yet: give that plan's ID to flotilla recover --abandon if a restore replaces it, or else %s", other.Description, other.Advice)
			}
			if !other.running() {
				continue
			}
			if first, seen := revisions[other.Name]; seen && first != other.Revision {
				return nil, other.StillRunning()
			}
			revisions[other.Name], waiting = other.Revision, true
		}
		if !waiting {
			return list, nil
		}
		o.report(Progress{Step: "checking whether an earlier restore is still running"})
		if err := ctxtime.Sleep(ctx, pollInterval); err != nil {
			return nil, err
		}
	}
}

// findEarlier decides how the restore relates to interrupted ones. It resumes one with the same
// request. With Options.Replace it supersedes those whose destination it overwrites completely.
//
// A restore that ended with incomplete data is never resumed, because applications may have written
// since. It does not block restores of a part of its keys, which may be filling the gaps.
func (r *run) findEarlier(ctx context.Context) error {
	m := r.marker
	list, err := r.cluster.interrupted(ctx, m, r.o)
	if err != nil {
		return err
	}
	for _, other := range list {
		switch {
		case other.EndedIncomplete() && m.covers(other) && !r.o.Undelete:
			// Its data is replaced, or checkEmpty finds that it is gone.
		case other.EndedIncomplete() && other.Name != m.Name:
			continue
		case other.EndedIncomplete():
			return ops.Errorf(client.ErrConflict, "%s left incomplete data: first %s", other.Subject(), other.Advice)
		case other.state.Request == m.state.Request && other.state.Phase == phaseClosing:
			// It has not made its last checks, so this run starts again.
		case strings.TrimSuffix(other.state.Request, loadedSuffix) == m.state.Request:
			m.state.Request, m.state.Phase = other.state.Request, other.state.Phase
			m.At, m.state.Undo, r.result.Resumed = other.At, other.state.Undo, true
			m.state.UndoTarget, m.state.Timeline = other.state.UndoTarget, other.state.Timeline
		case !r.o.Replace || !m.covers(other):
			return ops.Errorf(client.ErrConflict, "%s was interrupted, and overlaps this one: run its command again to finish it, or with --abandon to keep the data as it is", other.Subject())
		}
		m.state.Began = min(m.state.Began, other.state.Began)
		if other.Closed && (!m.Closed || other.state.ClosedAt < m.state.ClosedAt) {
			m.Closed, m.state.ClosedAt = true, other.state.ClosedAt
		}
		r.inherited = r.inherited || other.state.Began != record.NotLoading || r.result.Resumed
		if other.Name == m.Name {
			m.Revision = other.Revision
		} else {
			r.superseded = append(r.superseded, other)
		}
	}
	return nil
}

// claim stores the marker, and removes the superseded ones.
//
// The compare-and-swap excludes another restore to the same destination. Of two restores to
// different destinations that overlap, at least the later one sees the other's marker after
// storing its own, and gives up.
func (r *run) claim(ctx context.Context) error {
	c, m := r.cluster, r.marker
	inherited := m.Revision != 0 || len(r.superseded) > 0
	r.holder = record.NewHolder(c.Conn, m.Header)
	if err := r.holder.Put(ctx, m.encode()); err != nil {
		return err
	}
	for _, other := range r.superseded {
		if err := c.remove(ctx, other); err != nil {
			return err
		}
	}
	list, err := c.overlapping(ctx, m)
	for _, other := range list {
		if other.Name == m.Name || other.EndedIncomplete() {
			continue
		}
		if !inherited { // otherwise the marker still stands for incomplete data
			err = r.holder.Remove(ctx)
		}
		return errors.Join(other.StillRunning(), err)
	}
	return err
}

// encode returns the marker as it is stored.
func (m *marker) encode() record.Restore {
	m.State, _ = json.Marshal(m.state) // cannot fail for these types
	return m.Restore
}

// asLoaded moves the marker to phaseLoaded.
func (m *marker) asLoaded(complete bool) *marker {
	m.Full = false // or it would pause the backups, although applications may be writing
	m.state.Phase = phaseLoaded
	m.state.Request = strings.TrimSuffix(m.state.Request, loadedSuffix) + loadedSuffix
	if complete {
		m.state.Began = record.NotLoading
	}
	return m
}

// stopped is the change for record.Holder.Stop: the restore has ended without finishing.
func (m *marker) stopped(last *record.Restore) {
	m.state.Stopped = true
	*last = m.encode()
}

// remove deletes the marker of another run, unless a third has taken it over.
func (c *cluster) remove(ctx context.Context, m *marker) error {
	return record.NewHolder(c.Conn, m.Header).Remove(ctx)
}

// Abandon removes the marker of the interrupted or incomplete restore to a destination, so that the
// cluster is healthy with its data as it is, and reopens a prefix. It returns the restore's
// description.
func Abandon(ctx context.Context, c *client.Client, o Options) (string, error) {
	if err := o.Check(); err != nil {
		return "", err
	}
	to, m := newCluster(c, o.Timeout), newMarker(&o, 0)
	list, err := to.interrupted(ctx, m, &o)
	if err != nil {
		return "", err
	}
	own := slices.IndexFunc(list, func(other *marker) bool { return other.Name == m.Name })
	held, err := to.abandonOffline(ctx, o.Everything() || own >= 0 && list[own].state.Offline)
	if err != nil || held && len(list) == 0 {
		return o.String(), err
	}
	if own >= 0 {
		if m = list[own]; m.Closed {
			err = to.abandonSpan(ctx, m)
		}
		if err == nil {
			err = to.remove(ctx, m)
		}
		return m.Description, err
	}
	if o.Prefix != "" && !slices.ContainsFunc(list, func(m *marker) bool { return m.Closed }) {
		// A recovery may have lost the marker, or release 0.7.0 may have removed it.
		if closed, err := to.isClosed(ctx, m); err != nil {
			return "", err
		} else if closed {
			return o.Destination().String(), to.abandonSpan(ctx, m)
		}
	}
	return "", ops.Errorf(client.ErrNotFound, "no restore to %v is unfinished: flotilla health lists those that are; select one with the --prefix, --keyspace and --as of its command", o.Destination())
}
