package multiraft

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/store"
)

// Host drives all groups of a node.
type Host struct {
	cfg     Config
	workers []*worker

	inboxBytes atomic.Int64
	snapshots  snapshotQueue // outgoing snapshots
	catchingUp atomic.Int32  // workers that share catchUpWindow
	installs   atomic.Int64
	writing    atomic.Int64 // groups that were writing at the last tick; see steady.go
	stopped    atomic.Bool
	failure    atomic.Pointer[error] // first fatal store error

	jobs, fetches jobQueue
	startFetch    func(job func())
	ticksNeeded   signal.Signal // signaled when a worker needs ticks again

	absentMu    sync.Mutex
	absentSince map[ids.NodeID]leaseTime // see awaits

	groupsMu sync.Mutex
	// used only to reject duplicates in AddGroup, and by RemoveGroup
	groups map[ids.RangeID]*Group
}

// NewHost creates a host, or returns an error that names the invalid setting. Nothing runs until
// Run or Poll is called.
func NewHost(cfg Config) (*Host, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	h := &Host{cfg: cfg, groups: make(map[ids.RangeID]*Group)}
	h.ticksNeeded, h.absentSince = signal.New(), make(map[ids.NodeID]leaseTime)
	h.jobs.notify = make(signal.Signal, installGoroutines)
	h.fetches.notify = make(signal.Signal, fetchGoroutines)
	h.startFetch = h.cfg.Background
	if h.startFetch == nil {
		h.cfg.Background, h.startFetch = h.jobs.push, h.fetches.push
	}
	for i := range cfg.Workers {
		h.workers = append(h.workers, newWorker(h, i))
	}
	return h, nil
}

// Workers returns the number of Raft workers.
func (h *Host) Workers() int { return len(h.workers) }

// PendingWork reports, for the simulator, whether a worker has work for Poll, and how many syncs
// are waiting for CompleteSync.
func (h *Host) PendingWork(worker int) (work bool, syncs int) {
	if h.failure.Load() != nil {
		return false, 0
	}
	s := h.workers[worker]
	work, syncs = s.inbox.pending()
	return work || s.more.Load(), syncs
}

// Tick advances logical time by one tick for all groups. It is safe for concurrent use.
func (h *Host) Tick() {
	for _, s := range h.workers {
		s.inbox.addTick()
	}
}

// CompleteSync waits for a worker's oldest in-flight log sync and moves its responses to the
// worker's inbox. It returns false if no sync is in flight. It must not be called concurrently for
// the same worker.
func (h *Host) CompleteSync(worker int) bool {
	in := &h.workers[worker].inbox
	f, ok := in.oldest()
	if !ok {
		return false
	}
	err := f.sync.Wait()
	f.batch.Close()
	if err != nil {
		h.fail(fmt.Errorf("sync raft log: %w", err))
	}
	// Deliver nothing after a failure: unsynced writes must not be acknowledged, and a later
	// successful sync proves nothing.
	in.finishSync(h.failure.Load() == nil, h.Now())
	return true
}

// fail stops the host permanently. The store has already called Options.Fatal, which does not
// return in production.
func (h *Host) fail(err error) {
	if h.failure.CompareAndSwap(nil, &err) {
		h.cfg.Logger.Error("raft storage failed; stopping all groups on this node",
			"op", "multiraft", "error", err)
	}
	h.stopped.Store(true)
	for _, s := range h.workers {
		s.inbox.notify.Give()
	}
}

func (h *Host) workerFor(r ids.RangeID) *worker {
	return h.workers[uint64(r)%uint64(len(h.workers))]
}

// AddGroup adds a group and delivers any messages that were held for it. It may be called from any
// goroutine, including a worker. The group's log is loaded on its worker, so an earlier RemoveGroup
// of the same range completes first. It returns ErrExists if the range has a group, and ErrStopped
// if the host has stopped.
func (h *Host) AddGroup(cfg GroupConfig) (*Group, error) {
	if cfg.Range == 0 || cfg.Replica == 0 || cfg.Machine == nil {
		return nil, errors.New("add group: range, replica and state machine are required")
	}
	g := &Group{host: h, worker: h.workerFor(cfg.Range), cfg: cfg}
	g.status.Self = cfg.Replica
	h.groupsMu.Lock()
	defer h.groupsMu.Unlock()
	if h.stopped.Load() {
		return nil, ErrStopped
	}
	if old := h.groups[cfg.Range]; old != nil {
		return nil, fmt.Errorf("add group of range %d: %w (replica %d)",
			cfg.Range, ErrExists, old.cfg.Replica)
	}
	h.groups[cfg.Range] = g
	g.worker.inbox.push(item{kind: itemControl, control: func(s *worker) { s.addGroup(g) }})
	return g, nil
}

// RemoveGroup removes a group; its tasks, reads and proposals fail with ErrStopped. It may be
// called from any goroutine, including the group's StateMachine. If done is not nil, it is called
// on the worker once the group can no longer access the store, even if there was no such group.
func (h *Host) RemoveGroup(r ids.RangeID, done func()) {
	h.groupsMu.Lock()
	defer h.groupsMu.Unlock()
	g := h.groups[r]
	delete(h.groups, r)
	if g != nil {
		g.stopped.Store(true)
	}
	h.workerFor(r).inbox.push(item{kind: itemControl, control: func(s *worker) {
		s.removeGroup(g, done)
	}})
}

// Receive handles a frame from the network. It first advances the clock to the frame's stamp. If
// the clock rejects the stamp, it drops the whole frame, whose contents may depend on it. Otherwise
// it queues the messages and takes ownership of them. It is safe for concurrent use.
func (h *Host) Receive(f Frame) {
	if h.stopped.Load() || len(f.Messages) == 0 {
		return
	}
	if h.cfg.Clock != nil && !canary.On(canary.StampsIgnored) {
		err := h.cfg.Clock.Update(f.Stamp)
		if err != nil && !canary.On(canary.StampRefusedStepped) {
			h.workerFor(f.Messages[0].Range).metrics.framesRefused.Add(1)
			h.cfg.Logger.Debug("frame dropped because the clock rejected its timestamp",
				"node", f.From, "error", err)
			return
		}
	}
	for i, s := range h.workers {
		h.receiveForWorker(uint64(i), s, &f)
	}
}

// receiveForWorker queues the messages of one worker under one lock.
func (h *Host) receiveForWorker(index uint64, s *worker, f *Frame) {
	workers := uint64(len(h.workers))
	queued := false
	s.inbox.mu.Lock()
	for i := range f.Messages {
		m := &f.Messages[i]
		if uint64(m.Range)%workers != index {
			continue
		}
		bytes := messageBytes(m.Raft)
		if !h.admitMessage(m, bytes) {
			s.metrics.messagesDropped.Add(1)
			continue
		}
		s.inbox.items = append(s.inbox.items,
			item{kind: itemMessage, from: f.From, bytes: bytes, msg: *m})
		queued = true
	}
	s.inbox.mu.Unlock()
	if queued {
		s.inbox.notify.Give()
	}
}

// admitMessage charges a message to the inbox budget. It returns false if the budget is exhausted.
func (h *Host) admitMessage(m *Message, bytes int) bool {
	limit := 2 * h.cfg.InboxBytes
	if len(m.Raft.GetEntries()) > 0 {
		limit = h.cfg.InboxBytes
	}
	if h.inboxBytes.Add(int64(bytes)) > limit {
		h.inboxBytes.Add(-int64(bytes))
		return false
	}
	return true
}

// DeliverSnapshot passes a received snapshot to its group, which must exist; for a new replica, add
// an uninitialized group first. done is called once, on the worker. If installed is false, the
// snapshot was discarded, with a nil error if Raft did not need it. It is safe for concurrent use.
func (h *Host) DeliverSnapshot(
	in *store.IncomingSnapshot, done func(installed bool, err error),
) {
	r := ids.RangeID(in.Header().GetRangeId())
	h.workerFor(r).inbox.push(item{kind: itemControl, control: func(s *worker) {
		s.deliverSnapshot(in, done)
	}})
}
