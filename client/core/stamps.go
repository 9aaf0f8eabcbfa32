package core

import (
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A quiet response proves that its keys have not changed since a stamp of its node. Several
// responses describe one moment only if each of those stamps was issued before that moment. The
// core therefore saves all stamps in one step, and every attempt of every request takes its stamp
// from that copy, however late it is sent.
//
// A call with Request.Stamps and without a Timestamp saves the stamps there. A call with both uses
// them, and its response is Quiet if all responses to its subrequests were.

// NodeStamp is Stamp for a frame on a node's batch stream.
func (c *Core) NodeStamp(now time.Duration, from ids.NodeID, ts hlc.Timestamp) {
	c.Stamp(now, ts)
	for i := range c.stamps {
		if s := &c.stamps[i]; s.Node == from {
			s.Stamp = max(s.Stamp, ts)
			return
		}
	}
	if from != 0 {
		c.stamps = append(c.stamps, kv.NodeStamp{Node: from, Stamp: ts})
	}
}

// forgetStamp drops the stamp of a node that sends no more of them. It would soon precede most
// writes.
func (c *Core) forgetStamp(n ids.NodeID) {
	c.stamps = slices.DeleteFunc(c.stamps, func(s kv.NodeStamp) bool { return s.Node == n })
}

// SetClusterVersion records a cluster version that a node has reported.
func (c *Core) SetClusterVersion(v version.Cluster) { c.version = max(c.version, v) }

// quietReads reports whether all nodes accept the fields and verbs of proto/kv/quiet.go.
func (c *Core) quietReads() bool { return c.version >= version.QuietReads }

// saveStamps begins a round. Without stamps, none of its responses will be quiet.
func (c *Core) saveStamps(to *kv.Stamps) {
	if *to = nil; c.quietReads() {
		*to = slices.Clone(c.stamps)
	}
}

// addStamp prepares a read with saved stamps for an attempt at a node.
func (c *Core) addStamp(l *subrequest, n ids.NodeID) {
	r := &l.req
	if r.Since = r.Stamps.Of(n); r.Since == 0 {
		l.op.unstamped = true
		return
	}
	if r.Verb == kv.VerbScan {
		r.Flags |= kv.FlagCheckPage
	}
	if canary.On(canary.SnapshotLateStamp) {
		r.Since = c.stamps.Of(n)
	}
	if canary.On(canary.SnapshotAnyStamp) {
		for _, s := range *r.Stamps {
			r.Since = max(r.Since, s.Stamp)
		}
	}
}
