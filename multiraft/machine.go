package multiraft

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// Status is the host's copy of the state from a group's last Ready.
type Status struct {
	Term       ids.Term
	Leader     ids.ReplicaID // 0: unknown
	Self       ids.ReplicaID
	IsLeader   bool
	Halted     bool // an error has stopped this replica until the node restarts
	Commit     ids.Index
	Applied    ids.Index
	FirstIndex ids.Index
	LastIndex  ids.Index
	LogBytes   int64 // of the entries that are kept, encoded
}

// StateMachine gives a group's entries their meaning. All methods are called on the group's
// shard, never two at once for one group.
type StateMachine interface {
	// Flush is called once in every pass in which the group ran tasks, after messages and
	// tasks and before Ready: now Group.Propose proposes what was evaluated, in the term in
	// which it was evaluated. Flush is also called for a halted or removed group, where
	// Propose returns ErrStopped.
	Flush()
	// Apply stages committed entries, in order, into b and returns how many it has applied.
	// Fewer than all means that the last one was structural: the host commits b at once,
	// calls Applied, and continues with a new batch. An error (or no applied entry) halts
	// the group (logged once), not the node; the host removes from b what the failed call
	// has staged.
	//
	// ErrNotYet, with no applied entry and nothing staged, parks the group's applies
	// instead: Apply gets the entries again, beginning with the same one, after
	// Group.ResumeApply; or never, if a snapshot replaces them. Meanwhile the group
	// appends, votes and acknowledges as usual.
	Apply(b *store.Batch, entries []*raftpb.Entry) (int, error)
	// Applied is called when everything that Apply has staged is visible: it publishes the
	// state and delivers results.
	Applied()
	// Changed reports a change of term, leader or own role before any message of the Ready
	// that caused it leaves. It is also called once when the group enters its shard, and
	// when the group halts.
	Changed(s Status)
	// Restored reports that a snapshot was installed; the StateMachine reloads its state
	// from the store. An error halts the group.
	Restored() error
}

// Task is work that must run on a group's shard: a request to evaluate, or an order. Run
// must not block. It runs exactly once, even if the group was halted or removed meanwhile;
// its proposals are then refused.
type Task interface{ Run() }

// TaskFunc adapts a function to Task.
type TaskFunc func()

// Run calls f.
func (f TaskFunc) Run() { f() }

// ReadWaiter waits for a ReadIndex. ReadReady is called once, on the shard. nil means that
// the group leads (a quorum has confirmed that after the call of Read) and has applied
// everything that was committed then; the other results are ErrNotLeader, ErrStopped and
// ErrOverloaded. It may be called before Read returns.
type ReadWaiter interface{ ReadReady(err error) }

// FollowerState says how a leader sends the log to a follower.
type FollowerState uint8

// How a leader sends the log to a follower.
const (
	// Probing: one append at a time, until it is known where the two logs meet.
	Probing FollowerState = iota
	// Replicating: appends without waiting for answers.
	Replicating
	// AwaitingSnapshot: nothing, until the follower has installed a snapshot.
	AwaitingSnapshot
)

// PeerProgress is the leader's view of one replica.
type PeerProgress struct {
	Replica      ids.ReplicaID
	Match        ids.Index
	Committed    ids.Index // as reported in this term; 0: not reported yet
	State        FollowerState
	RecentActive bool
	Halted       bool // as it has announced itself, and it was not heard since
	Learner      bool
}

// GroupConfig describes a group to add.
type GroupConfig struct {
	Range    ids.RangeID
	Replica  ids.ReplicaID
	Applied  ids.Index         // 0: uninitialised, waits for a snapshot
	Conf     *raftpb.ConfState // as applied; nil: empty
	Peers    map[ids.ReplicaID]ids.NodeID
	Machine  StateMachine
	Campaign bool // at once (a split's right half where the left half leads; an only voter)
	// Contested makes the group halt at once, because its range was found to be contested
	// in an earlier life. nil: it was not.
	Contested *metapb.Contest
	// Outlives decides for a removed replica that knows committed entries which this one
	// lacks. True: an operator has chosen this replica since, and it continues. Called on
	// the shard; nil: false.
	Outlives func(knows, lacks *metapb.Account) bool
	// Born is called on the shard with the group, before any method of Machine and possibly
	// before AddGroup returns. May be nil.
	Born func(g *Group)
	// Seals says, from its payload, whether the append of an entry must also make the
	// commit index durable. Then every replica that has the entry on disk knows, after any
	// crash, that all entries are committed that were committed when it was proposed.
	// Called on the shard for every appended entry; nil: false. See stageAppend.
	Seals func(payload []byte) bool
	// Plain says, from its payload, whether nobody waits until a follower has applied an entry.
	// Called on the shard; nil: false. See backlog.go.
	Plain func(payload []byte) bool
	// Grows says, from its payload, whether an entry adds more data than it removes. Called
	// on the shard while the disk is full; nil: false. See budget.go.
	Grows func(payload []byte) bool
	// Size returns the bytes of a state that no split keeps small, and 0 for others. Called on the
	// shard; nil: 0. See truncate.go.
	Size func() int64
	// Span returns the user span of this replica, which is cleared when a snapshot replaces
	// the replica (nil or empty: none). Called on the shard.
	Span func() (start, end []byte)
}
