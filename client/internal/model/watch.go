package model

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Watches holds one client's watches on one node. It ignores flow control.
type Watches struct {
	cluster *Cluster
	node    ids.NodeID
	list    []*watch // by subscription ID
	refused []kv.Response
	highest uint64
	asked   bool
}

type watch struct {
	id         uint64
	start, end []byte
	at         hlc.Timestamp
	joined     bool
	generation uint64 // the range's generation at subscription
	dormant    bool   // dormant replicas serve it
}

// Watches returns an empty set of watches on a node.
func (c *Cluster) Watches(node ids.NodeID) *Watches { return &Watches{cluster: c, node: node} }

// ExpirePositions makes every position so far too old for a watch. Reads are not affected.
func (c *Cluster) ExpirePositions() {
	for _, rg := range c.Ranges {
		c.watchable = max(c.watchable, rg.Clock+1, c.stamps[rg.Leader]+1)
	}
	for _, rg := range c.Ranges {
		rg.Clock = c.watchable
	}
}

// Handle executes a request from the watch stream.
func (w *Watches) Handle(r *kv.Request) {
	switch r.Verb {
	case kv.VerbWatch:
		w.highest = r.ID
		x := &watch{id: r.ID, start: r.Key, end: r.End, at: r.Timestamp}
		rg := w.cluster.Holder(r.Key)
		if rg != nil && r.Timestamp.Wall()-rg.Clock.Wall() > kv.FutureVersion.Milliseconds() {
			w.refused = append(w.refused, kv.Response{
				ID: r.ID, Code: kv.CodeInvalid, Message: "the version is in the future",
			})
			return
		}
		x.dormant = rg != nil && rg.Dormant
		w.list = append(w.list, x)
	case kv.VerbWatchEnd:
		w.list = slices.DeleteFunc(w.list, func(x *watch) bool { return x.id == r.ID })
	case kv.VerbWatchAsk:
		w.asked = true
	}
}

// Fill returns the pending responses for the client.
func (w *Watches) Fill() (list []kv.Response) {
	list, w.refused = w.refused, nil
	kept := w.list[:0]
	progress := kv.Response{ID: w.highest, Found: true}
	at := make(map[uint64]hlc.Timestamp)
	for _, x := range w.list {
		progress.More = progress.More || x.at < w.cluster.skippedTo
		r := w.next(x)
		if r != nil {
			list = append(list, *r)
		}
		if r == nil || r.Code == kv.CodeOK {
			kept = append(kept, x)
			at[x.id] = x.at
			progress.Timestamp = max(progress.Timestamp, x.at)
		}
	}
	w.list = kept
	if w.asked || progress.More {
		w.asked = false
		for _, x := range w.list {
			if at[x.id] != progress.Timestamp {
				progress.ResumeKey = kv.AppendProgress(progress.ResumeKey, x.id, at[x.id])
			}
		}
		list = append(list, progress)
	}
	return list
}

// Stamp applies a client's clock stamp to every range that the node leads.
func (w *Watches) Stamp(ts hlc.Timestamp) {
	for _, rg := range w.cluster.Ranges {
		if rg.Leader == w.node || rg.Dormant {
			rg.Clock = max(rg.Clock, ts)
		}
	}
}

// next returns a response with a watch's new changes or the reason that it ended. It returns nil if
// there is nothing to report.
func (w *Watches) next(x *watch) *kv.Response {
	c, out := w.cluster, &kv.Response{ID: x.id}
	if x.dormant {
		return w.nextDormant(x)
	} else if rg := c.Holder(x.start); rg != nil && rg.Dormant {
		out.Code = kv.CodeUnavailable // it has gone to sleep
		return out
	}
	rg := c.admit(w.node, &kv.Request{Verb: kv.VerbScan, Key: x.start, End: x.end}, out)
	switch {
	case rg == nil:
		return out
	case x.joined && x.generation != rg.Desc.GetGeneration():
		out.Code, out.Timestamp = kv.CodeWrongRange, x.at
		out.Descriptors = c.descriptors(x.start, x.end)
		return out
	case x.at < max(c.Oldest, c.watchable):
		out.Code, out.Message = kv.CodeBelowThreshold, "the requested changes have been garbage collected"
		return out
	}
	rg.Clock = max(rg.Clock, x.at)
	closed := max(x.at, c.closed(rg))
	c.changes(x, closed, out)
	x.at, out.Timestamp = closed, closed
	if len(out.Rows) == 0 && x.joined {
		return nil
	}
	x.joined, x.generation = true, rg.Desc.GetGeneration()
	return out
}

// nextDormant is next for a watch on dormant ranges.
func (w *Watches) nextDormant(x *watch) *kv.Response {
	c, out, at := w.cluster, &kv.Response{ID: x.id, Count: kv.Dormant}, hlc.MaxTimestamp
	for key := x.start; bytes.Compare(key, x.end) < 0; key = c.Holder(key).Desc.End {
		rg, missed := c.Holder(key), &kv.Response{}
		c.changes(&watch{start: key, end: rg.Desc.End, at: x.at}, rg.Clock, missed)
		if rg.Dormant = rg.Dormant && len(missed.Rows) == 0; !rg.Dormant ||
			rg.Desc.ReplicaOn(uint64(w.node)) == nil {
			out.Code, out.ResumeKey = kv.CodeWrongRange, key
			return out
		}
		rg.Clock = max(rg.Clock, x.at)
		at = min(at, rg.Clock)
	}
	if x.joined {
		x.at = at
		return nil
	}
	x.joined, out.Timestamp = true, x.at
	return out
}

// closed returns a range's closed timestamp. A locked key may still be written at or above its
// lock's timestamp.
func (c *Cluster) closed(rg *Range) hlc.Timestamp {
	closed := rg.Clock
	for k, l := range c.locks {
		if c.Holder([]byte(k)) == rg {
			closed = min(closed, l.at-1)
		}
	}
	return closed
}

// changes appends a watch's changes up to a timestamp to out, in order.
func (c *Cluster) changes(x *watch, upto hlc.Timestamp, out *kv.Response) {
	for k, v := range c.changesAfter(x.at, x.start, x.end) {
		if v.At > upto {
			return
		}
		if v.Deleted {
			out.MarkDeleted(len(out.Rows))
		}
		out.Rows = append(out.Rows, kv.KeyValue{
			Key: []byte(k), Value: bytes.Clone(v.Value), Version: v.At, Expiry: v.Expiry,
			Marks: v.Marks,
		})
	}
}
