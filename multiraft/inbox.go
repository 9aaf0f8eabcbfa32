package multiraft

import (
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/store"
)

// itemKind is the type of an inbox item.
type itemKind uint8

const (
	itemMessage    itemKind = iota // sets from and msg
	itemTask                       // sets group and task
	itemCompletion                 // sets responses, from a finished log sync
	itemControl                    // sets control, for any infrequent operation
)

// item is one unit of work for a worker. It is a tagged union stored by value, so that an inbox
// with thousands of items needs only one allocation.
type item struct {
	kind      itemKind
	from      ids.NodeID
	bytes     int // counted against the inbox budget until handled
	msg       Message
	group     *Group
	task      Task
	responses []response
	synced    time.Duration // when the sync of a completion ended
	control   func(*worker)
}

// response is a message that waits for a sync and is then stepped locally or sent. A response
// without a message signals that the commit of a configuration change is now durable.
type response struct {
	group  *Group
	msg    *raftpb.Message
	change uint64 // index of the configuration change
}

// inflightSync is a log commit whose sync is running, with the responses that wait for it. More
// responses may be added to the newest one.
type inflightSync struct {
	sync      *store.PendingSync
	batch     *store.Batch
	responses []response
}

// inbox is the queue through which other goroutines pass work to a worker: a double buffer under a
// briefly held mutex. The same mutex guards the queue of in-flight syncs, because moving a
// completion from that queue to items must be atomic to keep later responses in order.
type inbox struct {
	notify     signal.Signal // signaled when the inbox may have work
	syncNotify signal.Signal // signaled when a sync starts

	mu          sync.Mutex
	items       []item
	ticks       int            // pending, at most maxPendingTicks
	syncs       []inflightSync // oldest first
	completions int            // completion items not handled yet
}

func (in *inbox) init() {
	in.notify = signal.New()
	in.syncNotify = signal.New()
}

// push queues an item. It is safe for concurrent use.
func (in *inbox) push(it item) {
	in.mu.Lock()
	in.items = append(in.items, it)
	in.mu.Unlock()
	in.notify.Give()
}

// addTick queues a tick, or drops it if maxPendingTicks are already pending.
func (in *inbox) addTick() {
	in.mu.Lock()
	in.ticks = min(in.ticks+1, maxPendingTicks)
	in.mu.Unlock()
	in.notify.Give()
}

// take swaps the buffers, and takes at most one tick: a group is never ticked twice in a
// pass.
func (in *inbox) take(empty []item) (items []item, tick bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	items, in.items = in.items, empty
	if in.ticks > 0 {
		in.ticks--
		tick = true
	}
	return items, tick
}

// pending reports whether there is work for a pass, and returns the number of syncs in flight.
func (in *inbox) pending() (work bool, syncs int) {
	in.mu.Lock()
	defer in.mu.Unlock()
	return len(in.items) > 0 || in.ticks > 0, len(in.syncs)
}

// addSync queues a sync that has started.
func (in *inbox) addSync(f inflightSync) {
	in.mu.Lock()
	in.syncs = append(in.syncs, f)
	in.mu.Unlock()
	in.syncNotify.Give()
}

// inFlight returns the number of syncs in flight.
func (in *inbox) inFlight() int {
	in.mu.Lock()
	defer in.mu.Unlock()
	return len(in.syncs)
}

// oldest returns the sync that will complete first. It stays in the queue, so that responses can
// still be added to it.
func (in *inbox) oldest() (inflightSync, bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if len(in.syncs) == 0 {
		return inflightSync{}, false
	}
	return in.syncs[0], true
}

// finishSync dequeues the oldest sync and moves its responses to the inbox, or drops them if
// deliver is false.
func (in *inbox) finishSync(deliver bool, now time.Duration) {
	in.mu.Lock()
	responses := in.syncs[0].responses
	n := copy(in.syncs, in.syncs[1:])
	in.syncs[n] = inflightSync{}
	in.syncs = in.syncs[:n]
	if deliver {
		in.items = append(in.items, item{kind: itemCompletion, responses: responses, synced: now})
		in.completions++
	}
	in.mu.Unlock()
	in.notify.Give()
}

// handled records that a completion item was delivered.
func (in *inbox) handled() {
	in.mu.Lock()
	in.completions--
	in.mu.Unlock()
}

// queueBehind queues responses after all undelivered ones: on the newest in-flight sync, or after
// the completions in the inbox. It returns false if there is nothing to wait for.
func (in *inbox) queueBehind(responses []response) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	if n := len(in.syncs); n > 0 {
		tail := &in.syncs[n-1]
		tail.responses = append(tail.responses, responses...)
		return true
	}
	if in.completions == 0 {
		return false
	}
	// Copy the caller's scratch slice, because the item outlives the pass.
	own := append([]response(nil), responses...)
	in.items = append(in.items, item{kind: itemCompletion, responses: own})
	in.completions++
	return true
}
