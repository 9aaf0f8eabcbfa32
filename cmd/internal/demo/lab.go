package demo

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/loadtest"
)

const (
	// Nodes are polled every slowPoll, and every fastPoll for fastPollFor after a fault.
	slowPoll    = 200 * time.Millisecond
	fastPoll    = 20 * time.Millisecond
	fastPollFor = 3 * time.Second
	pollTimeout = time.Second

	// maxEvents and maxFailovers limit the Lab's memory. The oldest entries are dropped.
	maxEvents    = 50
	maxFailovers = 10
	// Events are shown with their delay after the latest action, if it is at most this long.
	maxEventDelay = 15 * time.Second
	// Nodes that find the same leader within this time share one event.
	followerWindow = 2 * slowPoll
)

// Node is the state of one node, as the page shows it.
type Node struct {
	ID        ids.NodeID `json:"id"`
	State     string     `json:"state"`            // running, paused, killed or exited
	Reason    string     `json:"reason,omitempty"` // why it exited
	Unplugged bool       `json:"unplugged"`
	// Responding is false if Replica is only the last report before the node fell silent.
	Responding bool `json:"responding"`
	Replica
}

// Event is an action, or a change that a node has reported.
type Event struct {
	Number int       `json:"number"`
	Time   time.Time `json:"time"`
	Text   string    `json:"text"`
	Action bool      `json:"action,omitempty"`
	Term   uint64    `json:"term,omitempty"` // in which the change happened
	// AfterMillis is the time since the latest action, or 0 if that was long ago.
	AfterMillis int64 `json:"after_ms,omitempty"`

	followers []uint64 // the nodes that began to follow Term's leader
}

// State is everything that the Lab page shows.
type State struct {
	Nodes []Node          `json:"nodes"`
	Cuts  [][2]ids.NodeID `json:"cuts"`
	// Leader is the node that a majority follows, or 0.
	Leader     ids.NodeID           `json:"leader"`
	Failovers  []Failover           `json:"failovers"` // oldest first
	WriteError string               `json:"write_error,omitempty"`
	Checker    loadtest.LiveVerdict `json:"checker"`
	Events     []Event              `json:"events"` // oldest first
	Story      Story                `json:"story"`
}

// Action injects or repairs a fault.
type Action struct {
	// Do is cut, repair, unplug, plug, kill, restart, pause, resume or heal.
	Do   string     `json:"do"`
	Node ids.NodeID `json:"node"` // for all but heal
	Peer ids.NodeID `json:"peer"` // the cable's other end, for cut and repair
}

// errBadRequest marks errors in a request, as opposed to failures while it runs.
var errBadRequest = errors.New("invalid request")

// lab injects faults and observes their effects. It is safe for concurrent use.
type lab struct {
	ctx     context.Context // ends when the demo stops
	cluster *cluster
	client  *client.Client // an ordinary one, behind the relays
	checker *loadtest.LiveChecker
	tasks   sync.WaitGroup
	wake    [nodeCount + 1]signal.Signal // makes a node's poller poll now

	// acting serializes actions and story commands, and guards the fields below. It is taken before
	// mu.
	acting      sync.Mutex
	stopMeasure context.CancelFunc
	deposed     ids.NodeID // the old leader in the latest measurement
	stopStep    context.CancelFunc
	unplugged   ids.NodeID // by the story and still out, or outside

	mu         sync.Mutex
	nodes      [nodeCount + 1]Node // only Responding and Replica are set
	events     []Event
	actedAt    time.Time
	failovers  []Failover
	writeError string
	story      Story
	storyAt    time.Time // of the latest story command
	shownAt    time.Time // of the latest request from a page
	// mayHavePaused is set from the story's request to pause placement until it is resumed.
	mayHavePaused bool
}

// newLab returns a lab whose goroutines end with ctx. The caller must then call wait.
func newLab(ctx context.Context, c *cluster, kv *client.Client) *lab {
	l := &lab{ctx: ctx, cluster: c, client: kv, stopMeasure: func() {}, stopStep: func() {}}
	l.checker = loadtest.NewLiveChecker(historyPrefix, l.retire)
	for id := range allNodes {
		l.wake[id] = signal.New()
		l.tasks.Go(func() { l.poll(id) })
	}
	l.tasks.Go(func() { repeat(ctx, slowPoll, l.resumePlacement) })
	l.tasks.Go(func() { repeat(ctx, slowPoll, l.suspendAbandonedStory) })
	return l
}

func (l *lab) wait() {
	// Actions check ctx under the lock, so none starts a task after this one.
	l.acting.Lock()
	l.stopStep()
	l.acting.Unlock()
	l.tasks.Wait()
}

// state returns a copy of the current state.
func (l *lab) state() State {
	s := State{Checker: l.checker.Verdict(), Cuts: [][2]ids.NodeID{}}
	l.mu.Lock()
	s.Nodes = slices.Clone(l.nodes[1:])
	s.Events, s.Failovers = append([]Event{}, l.events...), append([]Failover{}, l.failovers...)
	s.WriteError, s.Story = l.writeError, l.story
	l.mu.Unlock()
	w, _ := l.cluster.network.snapshot()
	for id := range allNodes {
		n := s.node(id)
		p, state := l.cluster.process(id)
		n.ID, n.State, n.Unplugged = id, state, w.unplugged[id]
		n.Responding = n.Responding && state == stateRunning
		if state == stateExited {
			n.Reason = p.log.lastLine()
		}
		for peer := id + 1; peer <= nodeCount; peer++ {
			if w.cut[id][peer] {
				s.Cuts = append(s.Cuts, [2]ids.NodeID{id, peer})
			}
		}
	}
	for _, n := range s.Nodes {
		if n.Responding && n.Role == roleLeader && s.followers(n.ID) > nodeCount/2 {
			s.Leader = n.ID
		}
	}
	return s
}

func (s *State) node(id ids.NodeID) *Node { return &s.Nodes[id-1] }

// followers counts the voters that follow a leader in its term, including the leader.
func (s *State) followers(leader ids.NodeID) (count int) {
	for _, n := range s.Nodes {
		if n.Responding && n.voter && n.Leader == leader && n.Term == s.node(leader).Term {
			count++
		}
	}
	return count
}

// unanimous reports whether all nodes follow one leader.
func (s *State) unanimous() bool { return s.Leader != 0 && s.followers(s.Leader) == nodeCount }

// await returns the first state that satisfies a condition. If ctx ends first, the error says what
// did not happen.
func (l *lab) await(ctx context.Context, what string, done func(*State) bool) (*State, error) {
	for ; ctx.Err() == nil; ctxtime.Sleep(ctx, fastPoll/2) {
		if s := l.state(); done(&s) {
			return &s, nil
		}
	}
	return nil, fmt.Errorf("gave up waiting until %s", what)
}

// poll keeps a node's report current. Each node has its own poller, so a hung one delays no other.
func (l *lab) poll(id ids.NodeID) {
	for l.ctx.Err() == nil {
		ctx, cancel := context.WithTimeout(l.ctx, pollTimeout)
		r, err := l.cluster.describe(ctx, id)
		cancel()
		l.mu.Lock()
		n, interval := &l.nodes[id], slowPoll
		if err == nil {
			l.noteChange(id, *n, r)
			n.Replica = r
		}
		n.Responding = err == nil
		if l.actedAt.IsZero() && !r.voter || time.Since(l.actedAt) < fastPollFor {
			interval = fastPoll
		}
		l.mu.Unlock()
		select {
		case <-time.After(interval):
		case <-l.wake[id]:
		case <-l.ctx.Done():
		}
	}
}

// noteChange logs how a node's report differs from its last. REQUIRES: mu is held.
func (l *lab) noteChange(id ids.NodeID, was Node, now Replica) {
	switch {
	case now.Role == was.Role && now.Term == was.Term && now.Leader == was.Leader:
	case now.Role == roleLeader:
		l.log(false, "%v becomes the leader", id).Term = now.Term
	case !was.voter: // it has only just joined
	case was.Role == roleLeader && now.Leader == 0:
		l.log(false, "%v steps down, and knows no leader", id)
	case was.Role == roleLeader:
		l.log(false, "%v steps down, and follows %v", id, now.Leader).Term = now.Term
	case now.Leader != 0 && l.cluster.hasQuorum(now.Leader): // else it is about to be replaced
		l.noteFollower(id, now)
	}
}

// noteFollower logs that a node has found the leader. The followers of one election share an event,
// which keeps the fault that caused it in view. REQUIRES: mu is held.
func (l *lab) noteFollower(id ids.NodeID, now Replica) {
	for i, e := range slices.Backward(l.events) {
		if e.Action || time.Since(e.Time) > followerWindow {
			break
		}
		if e.Term == now.Term && e.followers != nil && !slices.Contains(e.followers, uint64(id)) {
			e.followers = slices.Sorted(slices.Values(append(e.followers, uint64(id))))
			e.Text = fmt.Sprintf("%s follow %v", humanize.Nodes(e.followers, ", "), now.Leader)
			l.events[i] = e
			return
		}
	}
	e := l.log(false, "%v follows %v", id, now.Leader)
	e.Term, e.followers = now.Term, []uint64{uint64(id)}
}

// log adds an event, which the caller may complete. REQUIRES: mu is held.
func (l *lab) log(action bool, format string, args ...any) *Event {
	e := Event{Number: 1, Time: time.Now(), Text: fmt.Sprintf(format, args...), Action: action}
	if len(l.events) > 0 {
		e.Number = l.events[len(l.events)-1].Number + 1
	}
	if action {
		l.actedAt = e.Time
	} else if after := e.Time.Sub(l.actedAt); after <= maxEventDelay {
		e.AfterMillis = max(1, after.Milliseconds())
	}
	l.events = appendBounded(l.events, e, maxEvents)
	return &l.events[len(l.events)-1]
}

func appendBounded[T any](list []T, v T, limit int) []T {
	return append(slices.Delete(list, 0, max(0, len(list)+1-limit)), v)
}

// act runs a user's action. It interrupts a story step that is running, because the step's
// observations would be about a different fault.
func (l *lab) act(a Action) error {
	l.acting.Lock()
	defer l.acting.Unlock()
	if err := l.ctx.Err(); err != nil {
		return err
	}
	text, change, err := l.plan(a)
	if change == nil {
		return err
	}
	l.interruptStory()
	return l.apply(text, change)
}

// plan returns an action's description and the function that carries it out. The function is nil if
// the action is invalid or would change nothing. REQUIRES: acting is held.
func (l *lab) plan(a Action) (text string, change func() error, err error) {
	c, id := l.cluster, a.Node
	if a.Do == "heal" {
		if c.isArranged(outside) {
			return "", nil, nil
		}
		return "Heal everything", func() error { return c.arrange(l.ctx, outside) }, nil
	}
	cable := a.Do == "cut" || a.Do == "repair"
	switch {
	case id < 1 || id > nodeCount:
		return "", nil, fmt.Errorf("%w: node must be from 1 to %d", errBadRequest, nodeCount)
	case cable && (a.Peer < 1 || a.Peer > nodeCount || a.Peer == id):
		return "", nil, fmt.Errorf("%w: peer must be another node from 1 to %d", errBadRequest, nodeCount)
	}
	w, _ := c.network.snapshot()
	_, state := c.process(id)
	when := func(needed bool, text string, f func()) (string, func() error, error) {
		if !needed {
			return "", nil, nil
		}
		return fmt.Sprintf(text, id), func() error { f(); return nil }, nil
	}
	setCut := func(cut bool) func() {
		return func() {
			c.network.rewire(func(w *wiring) { w.cut[id][a.Peer], w.cut[a.Peer][id] = cut, cut })
		}
	}
	setUnplugged := func(out bool) func() {
		return func() { c.network.rewire(func(w *wiring) { w.unplugged[id] = out }) }
	}
	switch a.Do {
	case "cut":
		return when(!w.cut[id][a.Peer], "Cut the cable between %v and "+a.Peer.String(), setCut(true))
	case "repair":
		return when(w.cut[id][a.Peer], "Repair the cable between %v and "+a.Peer.String(), setCut(false))
	case "unplug":
		return when(!w.unplugged[id], "Unplug %v", setUnplugged(true))
	case "plug":
		return when(w.unplugged[id], "Plug %v back in", setUnplugged(false))
	case "kill":
		return when(!isDown(state), "Kill %v", func() { c.kill(id) })
	case "pause":
		return when(state == stateRunning, "Pause %v", func() { c.signal(id, pauseSignal, statePaused) })
	case "resume":
		return when(state == statePaused, "Resume %v", func() { c.signal(id, resumeSignal, stateRunning) })
	case "restart":
		return "Restart " + id.String(), func() error { c.kill(id); return c.start(l.ctx, id) }, nil
	}
	return "", nil, fmt.Errorf("%w: do must be cut, repair, unplug, plug, kill, restart, pause, resume or heal", errBadRequest)
}

// apply logs and makes a change. If it costs the leader its quorum, apply starts to measure the
// failover. A measurement outlasts further changes for as long as an election is both needed and
// possible, so it never includes the time until the user's repair. REQUIRES: acting is held.
func (l *lab) apply(text string, change func() error) error {
	before := l.state()
	served := before.Leader != 0 && l.cluster.hasQuorum(before.Leader)
	began := time.Now()
	l.mu.Lock()
	l.log(true, "%s", text)
	l.mu.Unlock()
	err := change()
	if w, _ := l.cluster.network.snapshot(); !w.unplugged[l.unplugged] {
		l.unplugged = outside
	}
	for id := range allNodes {
		l.wake[id].Give()
	}
	switch {
	case !slices.ContainsFunc(slices.Collect(allNodes), l.cluster.hasQuorum):
		l.stopMeasure()
	case served && !l.cluster.hasQuorum(before.Leader):
		l.stopMeasure()
		ctx, stop := context.WithTimeout(l.ctx, stepTimeout)
		l.stopMeasure, l.deposed = stop, before.Leader
		l.tasks.Go(func() { l.measureFailover(ctx, text, *before.node(before.Leader), began) })
	case l.deposed != 0 && l.cluster.hasQuorum(l.deposed):
		l.stopMeasure()
	}
	return err
}
