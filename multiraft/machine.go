package multiraft

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// Status is a group's state as of its last Ready.
type Status struct {
	Term       ids.Term
	Leader     ids.ReplicaID // 0 if unknown
	Self       ids.ReplicaID
	IsLeader   bool
	Halted     bool // an error has stopped this replica until the node restarts
	Commit     ids.Index
	Applied    ids.Index
	FirstIndex ids.Index
	LastIndex  ids.Index
	LogBytes   int64 // encoded size of the retained entries
}

// StateMachine interprets a group's entries. Its methods are called on the group's worker, never
// concurrently.
type StateMachine interface {
	// Flush is called once in every pass in which the group ran tasks, after messages and tasks and
	// before Ready. It should call Group.Propose for the writes that the tasks evaluated, so that
	// they are proposed in the same term. It is also called for a halted or removed group, where
	// Propose returns ErrStopped.
	Flush()
	// Apply stages committed entries in b, in order, and returns how many it applied. If it applies
	// only some of them, the last one applied was structural: the host commits b immediately, calls
	// Applied, and continues with a new batch. An error, or a count of zero, halts the group but
	// not the node, and the host discards whatever the failed call staged.
	//
	// Returning ErrNotYet, with nothing applied or staged, parks the group's applies instead. Apply
	// receives the same entries again after Group.ResumeApply, unless a snapshot replaces them.
	// Meanwhile the group appends, votes and acknowledges as usual.
	Apply(b *store.Batch, entries []*raftpb.Entry) (int, error)
	// Applied is called once everything that Apply staged is visible. It should publish the state
	// and deliver results.
	Applied()
	// Changed reports a change of term, leader or role, before any message from the same Ready is
	// sent. It is also called when the group is loaded and when it halts.
	Changed(s Status)
	// Restored reports that a snapshot was installed; the StateMachine reloads its state
	// from the store. An error halts the group.
	Restored() error
}

// Task is work that must run on a group's worker, such as evaluating a request or a placement
// command. Run must not block. It is called exactly once, even if the group has since been halted
// or removed, in which case its proposals are rejected.
type Task interface{ Run() }

// TaskFunc adapts a function to Task.
type TaskFunc func()

// Run calls f.
func (f TaskFunc) Run() { f() }

// ReadWaiter waits for a ReadIndex. ReadReady is called once, on the worker, possibly before Read
// returns. A nil error means that a quorum confirmed this replica's leadership after Read was
// called, and that everything committed by then is applied. The possible errors are ErrNotLeader,
// ErrStopped and ErrOverloaded.
type ReadWaiter interface{ ReadReady(err error) }

// FollowerState describes how a leader replicates its log to a follower.
type FollowerState uint8

// Follower states.
const (
	// Probing sends one append at a time, until the leader finds where the logs match.
	Probing FollowerState = iota
	// Replicating pipelines appends without waiting for responses.
	Replicating
	// AwaitingSnapshot sends no entries until the follower has installed a snapshot.
	AwaitingSnapshot
)

// PeerProgress is the leader's view of one replica.
type PeerProgress struct {
	Replica      ids.ReplicaID
	Match        ids.Index
	Committed    ids.Index // as reported in this term, or 0
	State        FollowerState
	RecentActive bool
	Halted       bool // it announced a halt and has been silent since
	Learner      bool
	// Behind estimates the bytes that a voter lacks, if it is far behind; see lag.go.
	Behind int64
}

// GroupConfig describes a group to add.
type GroupConfig struct {
	Range    ids.RangeID
	Replica  ids.ReplicaID
	Applied  ids.Index         // 0 for an uninitialized replica that needs a snapshot
	Conf     *raftpb.ConfState // applied configuration; nil means empty
	Peers    map[ids.ReplicaID]ids.NodeID
	Machine  StateMachine
	Campaign bool // campaign immediately (a sole voter, or a split's right half)
	// Divergence, if set, halts the group on load, because an earlier incarnation found that its
	// range had diverged.
	Divergence *metapb.Contest
	// Supersedes is called when a removed replica knows of committed entries that this one lacks.
	// It returns true if an administrator has since chosen this replica's history, so that it keeps
	// running. It is optional and runs on the worker.
	Supersedes func(knows, lacks *metapb.Account) bool
	// OnCreate receives the group before any Machine method is called, possibly before AddGroup
	// returns. It is optional and runs on the worker.
	OnCreate func(g *Group)
	// IsBarrier reports whether a payload is a barrier entry, whose append also makes the commit
	// index durable. A replica with the entry on disk then knows, after any crash, of every commit
	// that preceded its proposal. It is optional and runs on the worker for every appended entry.
	// See stageAppend.
	IsBarrier func(payload []byte) bool
	// IsPlainWrite reports whether followers may delay applying a payload because nothing waits for
	// them to apply it. It must return false for a barrier entry. It is optional and runs on the
	// worker. See backlog.go and steady.go.
	IsPlainWrite func(payload []byte) bool
	// MayLag reports whether followers may apply plain writes seconds later, because nothing reads
	// from them. It is optional and runs on the worker. See rest.go.
	MayLag func() bool
	// Grows reports whether a payload adds more data than it removes. It is optional and runs on
	// the worker while the disk is full. See budget.go.
	Grows func(payload []byte) bool
	// Size returns the state's size in bytes. It is optional and runs on the worker. See logLimit.
	Size func() int64
	// Span returns the replica's user span, which is cleared when a snapshot replaces the replica.
	// It is optional, may return an empty span, and runs on the worker.
	Span func() (start, end []byte)
	// Dormant means that the replica has a mark on disk, which the group deletes; see sleep.go.
	Dormant bool
	// OnSleep is called on a follower that has exactly the log of a leader that has gone to sleep.
	// It may call Unload, and reports whether it did. OnSleepRequest is called when a follower asks
	// for that. Both run on the worker, and are optional if neither is set.
	OnSleep        func(leader ids.ReplicaID, notice Sleep) bool
	OnSleepRequest func(idle uint32)
}
