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

// Errors returned for proposals, reads and tasks.
var (
	// ErrNotLeader means that this replica is not the leader.
	ErrNotLeader = errors.New("this replica is not the leader")
	// ErrDropped means that nothing was proposed, and that a retry may succeed.
	ErrDropped = errors.New(
		"proposal dropped because of backpressure or a leadership transfer")
	// ErrStopped means that the group was removed or halted, or that the host has stopped.
	ErrStopped = errors.New("group was removed or halted, or the host has stopped")
	// ErrOverloaded signals backpressure: a queue on this node is full, and the caller should retry
	// later.
	ErrOverloaded = errors.New("node overloaded: a queue is full")
	// ErrNotYet is returned by StateMachine.Apply if an entry must wait for another event on this
	// node.
	ErrNotYet = errors.New("the next entry cannot be applied yet")
	// ErrExists means that the host already has a group for the range.
	ErrExists = errors.New("group already exists")
)

// Config configures a host. Zero values select the defaults given here.
type Config struct {
	Node         ids.NodeID
	Store        *store.Store
	Clock        *hlc.Hybrid // if nil, frame stamps are ignored (for tests)
	Transport    Transport
	Support      *nodelease.Table // nil disables node support and leases
	Workers      int              // number of Raft workers; default max(1, GOMAXPROCS/2)
	TickInterval time.Duration    // default 100 ms
	Logger       *slog.Logger     // default slog.Default()
	// Now, if set, is the monotonic clock for the stages of requests (timing.go). It has no effect
	// on Raft.
	Now func() time.Duration
	// Gone reports whether a replica of range r is known to be permanently removed. It also returns
	// the lowest replica ID that may still exist, according to the descriptor or tombstone. That ID
	// applies only to this node, unless it is ids.EveryReplica, which means that the whole range is
	// gone. Gone is called from any goroutine and may be nil. REQUIRES: it reports only IDs that
	// were assigned and then removed, never a future ID.
	Gone func(r ids.RangeID, replica ids.ReplicaID) (next ids.ReplicaID, gone bool)
	// OnGone reports that this node's replica of r was removed if its ID is below next.
	// ids.EveryReplica means that the whole range is gone; the node then deletes its replica only
	// if nothing else on the node needs the data. It is optional, runs on the range's worker and
	// must not block.
	OnGone func(r ids.RangeID, next ids.ReplicaID)
	// OnCandidate reports that a candidate keeps requesting a vote from replica id of r, which does
	// not exist on this node. It is optional, runs on the range's worker and must not block.
	OnCandidate func(r ids.RangeID, id ids.ReplicaID)
	// OnHalted is called on the leader of range r when one of its followers halts or resumes
	// responding; use Progress to tell which. It is optional, runs on the range's worker and must
	// not block.
	OnHalted func(r ids.RangeID)
	// OnProgress is called on the leader of range r when a follower has installed a snapshot, or
	// its PeerProgress.Behind has changed. It is optional, runs on the range's worker and must not
	// block.
	OnProgress func(r ids.RangeID)
	// OnDivergence reports that a range has lost committed entries. The local replica has halted,
	// and both sides still have their data. It is optional, runs on the range's worker, and must
	// not block or call the host.
	OnDivergence func(c *metapb.Contest)
	// LoadDormant is called for a message that needs a replica which has no group. It returns true
	// if that replica is dormant or is being loaded, and then adds its group. appended is the
	// message's term if a leader sent it. It is optional and runs on the range's worker.
	LoadDormant func(r ids.RangeID, appended ids.Term) bool
	// Nodes returns all known nodes in order, optionally including this one. A replica that may
	// have been removed queries them. It is optional and is called from any goroutine.
	Nodes func() []ids.NodeID
	// Background runs a job that blocks on disk I/O (a snapshot install, or a read of old
	// entries). Background itself must not block. The default is a pool for each kind, started by
	// Run. The simulator queues the job as an event.
	Background func(job func())
	// RetainFor is how long a leader keeps its log for a silent follower. The minimum, and the
	// default, is a few election timeouts.
	RetainFor time.Duration
	// Limits. budget.go gives their defaults and effects.
	InboxBytes      int64 // node-wide, for incoming Raft messages and tasks
	TruncateEntries int   // minimum entries per truncation; default 64
	MaxLogBytes     int64 // per group, unless its snapshot is larger
	SnapshotsOut    int   // concurrent outgoing snapshots per node; default 2
	CrowdedGroups   int   // groups writing in a tick that make a node crowded; default 64
}

// withDefaults fills in the defaults and checks the required settings.
func (c Config) withDefaults() (Config, error) {
	switch {
	case c.Node == 0:
		return c, errors.New("configure host: node ID is required")
	case c.Store == nil:
		return c, errors.New("configure host: store is required")
	case c.Transport == nil:
		return c, errors.New("configure host: transport is required")
	}
	orDefault(&c.Workers, max(1, runtime.GOMAXPROCS(0)/2))
	orDefault(&c.TickInterval, defaultTickInterval)
	orDefault(&c.InboxBytes, defaultInboxBytes)
	orDefault(&c.TruncateEntries, defaultTruncateEntries)
	orDefault(&c.MaxLogBytes, defaultMaxLogBytes)
	orDefault(&c.SnapshotsOut, defaultSnapshotsOut)
	orDefault(&c.CrowdedGroups, defaultCrowdedGroups)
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
	if c.OnProgress == nil {
		c.OnProgress = func(ids.RangeID) {}
	}
	if c.OnDivergence == nil {
		c.OnDivergence = func(*metapb.Contest) {}
	}
	if c.LoadDormant == nil {
		c.LoadDormant = func(ids.RangeID, ids.Term) bool { return false }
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
