package multiraft

import (
	"errors"
	"log/slog"
	"runtime"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// Errors of proposals, reads and tasks.
var (
	// ErrNotLeader says that this replica does not lead, or not any more.
	ErrNotLeader = errors.New("this replica does not lead")
	// ErrDropped says that nothing was proposed, and that a later attempt may succeed.
	ErrDropped = errors.New(
		"proposal dropped: no room for it now, or leadership is moving")
	// ErrStopped says that the group or the host has ended.
	ErrStopped = errors.New("group removed, halted, or host stopped")
	// ErrOverloaded says that a queue of this node is full; try later.
	ErrOverloaded = errors.New("node overloaded: a queue is at its bound")
	// ErrNotYet is returned by StateMachine.Apply if an entry cannot be applied until
	// something else has happened on this node; see there.
	ErrNotYet = errors.New("the next entry cannot be applied yet")
	// ErrExists says that the host has a group of that range already.
	ErrExists = errors.New("group exists already")
)

// Config configures a host. Zero values mean the defaults that are named here.
type Config struct {
	Node         ids.NodeID
	Store        *store.Store
	Clock        *hlc.Hybrid // nil: stamps of frames are not adopted (tests)
	Transport    Transport
	Support      *nodelease.Table // nil: no promises, no leases
	Shards       int              // default max(1, GOMAXPROCS/2)
	TickInterval time.Duration    // default 100 ms
	Logger       *slog.Logger     // default slog.Default()
	// Gone says whether replica id of range r is known to be removed for ever, and returns
	// the next id that may live (from the descriptor or the tombstone; other nodes can use
	// it only if it is ids.EveryReplica, which means that the range is gone). Any
	// goroutine. REQUIRES: it returns gone only for ids that were assigned and removed,
	// never for a future id. nil: nothing is known.
	Gone func(r ids.RangeID, replica ids.ReplicaID) (next ids.ReplicaID, gone bool)
	// OnGone reports that this node's replica of r is removed if its id is below next.
	// ids.EveryReplica means that the whole range is gone; the node then removes its
	// replica only if nothing else on the node still needs the data. Called on the range's
	// shard; must not block. nil: ignored.
	OnGone func(r ids.RangeID, next ids.ReplicaID)
	// OnCandidate reports that a candidate has asked for a long time for the vote of
	// replica id of r, which this node does not have and nothing has created. Called on the
	// range's shard; must not block. nil: ignored.
	OnCandidate func(r ids.RangeID, id ids.ReplicaID)
	// OnHalted reports that a replica of r, which this node leads, has announced that it
	// has halted, or that it answers again: Progress shows which. Called on the range's
	// shard; must not block. nil: ignored.
	OnHalted func(r ids.RangeID)
	// OnContest reports that a range has lost committed entries: a replica on this node has
	// halted for that reason, and the data of each side still exists. Called on the range's
	// shard; must not block, and must not call the host. nil: ignored.
	OnContest func(c *metapb.Contest)
	// Nodes returns all known nodes of the cluster, in order, with or without this one. A
	// replica that may have been removed asks them. Any goroutine. nil: none.
	Nodes func() []ids.NodeID
	// Background runs a job that blocks for the disk (a snapshot install). Background
	// itself must not block. Default: a pool of two goroutines started by Run. The
	// simulator queues the job as an event.
	Background func(job func())
	// Budgets; budget.go has the defaults and the effects of each bound.
	InboxBytes      int64 // node-wide, raft messages in and tasks
	TruncateEntries int   // truncate when at least this many entries may go, default 64
	MaxLogBytes     int64 // per group; beyond it followers that are behind need a snapshot
	SnapshotsOut    int   // snapshots being sent at once by this node, default 2
}

// withDefaults fills in defaults for zero values and checks the settings without a default.
func (c Config) withDefaults() (Config, error) {
	switch {
	case c.Node == 0:
		return c, errors.New("configure host: no node id")
	case c.Store == nil:
		return c, errors.New("configure host: no store")
	case c.Transport == nil:
		return c, errors.New("configure host: no transport")
	}
	orDefault(&c.Shards, max(1, runtime.GOMAXPROCS(0)/2))
	orDefault(&c.TickInterval, defaultTickInterval)
	orDefault(&c.InboxBytes, defaultInboxBytes)
	orDefault(&c.TruncateEntries, defaultTruncateEntries)
	orDefault(&c.MaxLogBytes, defaultMaxLogBytes)
	orDefault(&c.SnapshotsOut, defaultSnapshotsOut)
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	if c.Gone == nil {
		c.Gone = func(ids.RangeID, ids.ReplicaID) (ids.ReplicaID, bool) { return 0, false }
	}
	if c.OnGone == nil {
		c.OnGone = func(ids.RangeID, ids.ReplicaID) {}
	}
	if c.OnCandidate == nil {
		c.OnCandidate = func(ids.RangeID, ids.ReplicaID) {}
	}
	if c.OnHalted == nil {
		c.OnHalted = func(ids.RangeID) {}
	}
	if c.OnContest == nil {
		c.OnContest = func(*metapb.Contest) {}
	}
	if c.Nodes == nil {
		c.Nodes = func() []ids.NodeID { return nil }
	}
	return c, nil
}

// orDefault sets *v to d if it is zero.
func orDefault[T comparable](v *T, d T) {
	var zero T
	if *v == zero {
		*v = d
	}
}
