package history

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// RangeChanged records a change to a range that this node leads. It does not block.
func (r *Recorder) RangeChanged(c ranges.Change) {
	e := &activitypb.Event{
		RangeId: c.Range.GetRangeId(), Keyspace: keyspaceName(c.Range.GetStart()),
	}
	switch c.Kind {
	case ranges.ChangeLeader:
		r.elected(e, c)
	case ranges.ChangeSplit:
		r.split(e, c.Other)
	case ranges.ChangeMerge:
		e.Kind, e.OtherRangeId = eventkind.Merge, c.Other.GetRangeId()
		e.Text = fmt.Sprintf("r%d merged into r%d", e.OtherRangeId, e.RangeId)
		r.events.add(e, summary{after: " more ranges merged into their neighbours"})
	case ranges.ChangeReplicas:
		r.moved(e, voters(c.Other), voters(c.Range))
	}
}

func (r *Recorder) elected(e *activitypb.Event, c ranges.Change) {
	self, cause := r.cfg.Self, ""
	switch {
	case c.Previous == self:
		cause = ", again"
	case c.Previous != 0:
		cause, e.Peers = fmt.Sprintf(", replacing %v", c.Previous), []uint64{uint64(c.Previous)}
		if e.Warning = r.cfg.Failed(c.Previous); e.Warning {
			cause += ", which had stopped responding"
		}
	}
	e.Kind = eventkind.Election
	e.Text = fmt.Sprintf("%v became the leader of r%d in term %d%s", self, e.RangeId, c.Term, cause)
	r.events.add(e, summary{
		before: self.String() + " became the leader of ", after: " more ranges" + cause,
	})
}

func (r *Recorder) split(e *activitypb.Event, right *metapb.RangeDescriptor) {
	// A keyspace is created by splitting off its range.
	if name := keyspaceName(right.GetStart()); name != "" {
		r.events.add(&activitypb.Event{
			Kind: eventkind.Keyspace, RangeId: right.GetRangeId(), Keyspace: name,
			Text: fmt.Sprintf("keyspace %s was created as r%d", name, right.GetRangeId()),
		}, summary{after: " more keyspaces were created"})
		return
	}
	e.Kind, e.OtherRangeId = eventkind.Split, right.GetRangeId()
	e.Text = fmt.Sprintf("r%d split into r%[1]d and r%d", e.RangeId, e.OtherRangeId)
	if key := right.GetStart(); isUserKey(key) {
		setKeys(e, key[1:], nil)
	}
	r.events.add(e, summary{after: " more splits"})
}

// setKeys copies the beginning of user keys into an event.
func setKeys(e *activitypb.Event, start, end []byte) {
	e.Start = append([]byte{}, start[:min(len(start), maxKey)]...) // not nil, even if empty
	e.End = bytes.Clone(end[:min(len(end), maxKey)])
	e.Truncated = len(start) > maxKey || len(end) > maxKey
}

// voters returns the nodes that vote once any joint configuration has ended. A move is therefore
// one event, although it takes four membership changes.
func voters(d *metapb.RangeDescriptor) (nodes []uint64) {
	for _, r := range d.GetReplicas() {
		if r.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_VOTER ||
			r.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_VOTER_INCOMING {
			nodes = append(nodes, r.GetNodeId())
		}
	}
	return nodes
}

func (r *Recorder) moved(e *activitypb.Event, before, after []uint64) {
	without := func(a, b []uint64) []uint64 {
		return slices.DeleteFunc(slices.Clone(a),
			func(n uint64) bool { return slices.Contains(b, n) })
	}
	removed, added := without(before, after), without(after, before)
	from, to := humanize.Nodes(removed, ", "), humanize.Nodes(added, ", ")
	var what string
	switch {
	case from != "" && to != "":
		what = fmt.Sprintf("moved a replica from %s to %s", from, to)
	case to != "":
		what = "added a replica on " + to
	case from != "":
		what = "removed a replica from " + from
	default:
		return
	}
	e.Kind, e.Peers = eventkind.Move, slices.Concat(removed, added)
	e.Text = fmt.Sprintf("r%d %s", e.RangeId, what)
	r.events.add(e, summary{after: " more ranges " + what})
}
