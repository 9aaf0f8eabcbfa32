package demo

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The story's state is here, not in the page, so that it survives a reload and looks the same in
// every tab. It holds only observations; the page puts them into words.
//
// The user may inject any fault between two steps. Each step therefore begins by arranging the
// cluster as it needs it. A fault during a step interrupts the step, which can then be run again.
//
// However the user leaves the story, it undoes its own changes to the cluster, and keeps theirs.

const (
	// storyKey holds the name of the node that is in charge.
	storyKey = labPrefix + "in-charge"

	// maxShownValue limits the bytes shown of storyKey, which the user can overwrite.
	maxShownValue = 40

	stepTimeout = 30 * time.Second

	// The story is suspended if no page has shown it for storyUnseen, as after its tab was closed,
	// or if no step has begun for storyIdle.
	storyUnseen = 10 * time.Second
	storyIdle   = 5 * time.Minute
)

// The steps, in order.
const (
	stepClosed = iota
	stepMeet   // find the leader, and write its name
	stepUnplug // unplug it, and watch the election
	stepQuery  // send it a write and a read
	stepPlug   // plug it back in, and watch it catch up
)

// Story is the progress of the guided story.
type Story struct {
	Done    int    `json:"done"`    // the last completed step
	Running int    `json:"running"` // the step in progress, or 0
	Error   string `json:"error,omitempty"`
	// Rearranged is set if the last step first had to undo the user's changes.
	Rearranged bool `json:"rearranged,omitempty"`
	// Outdated is set if the user has changed the cluster since the last step.
	Outdated bool `json:"outdated,omitempty"`
	// Suspended is set if the story has undone its changes, because the user was away.
	Suspended bool `json:"suspended,omitempty"`

	Old     ids.NodeID `json:"old"`
	OldTerm uint64     `json:"old_term"`
	New     ids.NodeID `json:"new"`
	NewTerm uint64     `json:"new_term"`

	FailoverMillis int64     `json:"failover_ms"`
	StepDownMillis int64     `json:"step_down_ms"` // after the unplugging
	Requests       []Request `json:"requests"`

	// The old leader's commit index before and after it caught up.
	CommitBefore  uint64 `json:"commit_before"`
	CommitAfter   uint64 `json:"commit_after"`
	CatchUpMillis int64  `json:"catch_up_ms"`
	Value         string `json:"value"` // of storyKey at the end
	// Undisturbed is set if its return caused no election.
	Undisturbed bool `json:"undisturbed"`

	unpluggedAt time.Time
}

// Request is a request that was sent to the old leader alone, with its response.
type Request struct {
	Verb        string `json:"verb"`
	AfterMillis int64  `json:"after_ms"` // after the unplugging
	Role        string `json:"role"`     // as the node reported it just before
	// Code is the name of the response code, or empty if no response arrived.
	Code string `json:"code"`
	// MaybeApplied is set if the write is in the node's log, so that its outcome is unknown there.
	MaybeApplied bool   `json:"maybe_applied"`
	Detail       string `json:"detail,omitempty"` // the value, message or error
	TookMillis   int64  `json:"took_ms"`
}

// errOutOfTurn is the result of a double click, or of a click in an outdated tab.
var errOutOfTurn = errors.New("the story is at another step")

// runStep starts a step in the background. The first step, and closing the story, are always
// possible.
func (l *lab) runStep(step int) error {
	steps := [...]func(context.Context, *Story) error{
		stepMeet: l.meetLeader, stepUnplug: l.unplugLeader,
		stepQuery: l.queryOldLeader, stepPlug: l.plugBackIn,
	}
	if step < stepClosed || step >= len(steps) {
		return fmt.Errorf("%w: step must be from 0 to %d", errBadRequest, len(steps)-1)
	}
	l.acting.Lock()
	defer l.acting.Unlock()
	if err := l.ctx.Err(); err != nil {
		return err
	}
	if step == stepClosed {
		return l.leaveStory(func(s *Story) { *s = Story{} })
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case step == stepMeet:
		l.story = Story{}
	case step != l.story.Done+1 || l.story.Running != 0:
		return errOutOfTurn
	}
	l.stopStep()
	l.story.Running, l.story.Error, l.storyAt = step, "", time.Now()
	l.story.Outdated = false
	next := l.story // it keeps Suspended until the step has restored the story's changes
	l.story.Suspended = false
	next.Done, next.Running, next.Rearranged = step, 0, false
	ctx, stop := context.WithCancel(l.ctx)
	l.stopStep = stop
	l.tasks.Go(func() {
		timed, cancel := context.WithTimeout(ctx, stepTimeout)
		defer cancel()
		err := steps[step](timed, &next)
		l.mu.Lock()
		defer l.mu.Unlock()
		switch {
		case ctx.Err() != nil: // whoever stopped the step has set the state
		case err != nil:
			l.story.Running, l.story.Error = 0, "This step failed: "+err.Error()+"."
		default:
			next.Suspended = false
			l.story = next
		}
	})
	return nil
}

// leaveStory stops the running step, changes the story's state, and plugs in the node that the
// story has unplugged. resumePlacement undoes the rest. REQUIRES: acting is held.
func (l *lab) leaveStory(update func(*Story)) error {
	l.mu.Lock()
	l.stopStep()
	update(&l.story)
	l.mu.Unlock()
	id := l.unplugged
	if id == outside {
		return nil
	}
	text, change, err := l.plan(Action{Do: "plug", Node: id})
	if change == nil {
		return err
	}
	return l.apply(text, change)
}

// suspendStory leaves the story, but keeps its progress unless it is over.
func (l *lab) suspendStory() error {
	l.acting.Lock()
	defer l.acting.Unlock()
	if err := l.ctx.Err(); err != nil {
		return err
	}
	return l.leaveStory(func(s *Story) {
		if s.Running, s.Suspended = 0, true; s.Done == stepClosed || s.Done == stepPlug {
			*s = Story{}
		}
	})
}

// isOpen reports whether the story needs the cluster as it has arranged it.
func (s *Story) isOpen() bool { return s.Done+s.Running > 0 && !s.Suspended }

// show returns the state for a page, which keeps the story open.
func (l *lab) show() State {
	l.mu.Lock()
	l.shownAt = time.Now()
	l.mu.Unlock()
	return l.state()
}

// suspendAbandonedStory suspends a story that the user has left without a command.
func (l *lab) suspendAbandonedStory(context.Context) {
	l.mu.Lock()
	age := time.Since(l.storyAt)
	unseen := min(age, time.Since(l.shownAt))
	abandoned := l.story.isOpen() && (age > storyIdle || unseen > storyUnseen)
	l.mu.Unlock()
	if abandoned {
		_ = l.suspendStory() // fails only if the demo is stopping
	}
}

// interruptStory stops the running step. If the story is over, it closes it. REQUIRES: acting is
// held.
func (l *lab) interruptStory() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stopStep()
	switch {
	case l.story.Running != 0:
		l.story.Running, l.story.Error = 0, "You changed the cluster during this step."
	case l.story.Done == stepPlug:
		l.story = Story{}
	case l.story.Done != stepClosed:
		l.story.Outdated = true
	}
}

// arrange removes all faults, except that one node may be unplugged, unless the step was stopped.
// It reports whether anything had to change.
func (l *lab) arrange(ctx context.Context, text string, unplugged ids.NodeID) (bool, error) {
	l.acting.Lock()
	defer l.acting.Unlock()
	if ctx.Err() != nil {
		return false, ctx.Err()
	}
	defer func() { l.unplugged = unplugged }()
	if l.cluster.isArranged(unplugged) {
		return false, nil
	}
	return true, l.apply(text, func() error { return l.cluster.arrange(ctx, unplugged) })
}

func (l *lab) meetLeader(ctx context.Context, s *Story) (err error) {
	if s.Rearranged, err = l.arrange(ctx, "Heal everything", outside); err != nil {
		return err
	}
	now, err := l.await(ctx, "all nodes follow one leader", (*State).unanimous)
	if err != nil {
		return err
	}
	if err := l.pausePlacement(ctx, now.node(now.Leader).Range); err != nil {
		return err
	}
	// The pollers may not have seen a transfer that has just finished.
	term := l.highestTerm(ctx)
	now, err = l.appointLeader(ctx, "all nodes follow one leader", func(now *State) bool {
		return now.unanimous() && now.node(now.Leader).Term >= term
	})
	if err == nil {
		s.Old, s.OldTerm = now.Leader, now.node(now.Leader).Term
	}
	return err
}

// highestTerm queries all nodes, and returns the highest term of those that respond.
func (l *lab) highestTerm(ctx context.Context) (term uint64) {
	for id := range allNodes {
		if r, err := l.cluster.describe(ctx, id); err == nil {
			term = max(term, r.Term)
		}
	}
	return term
}

// appointLeader waits for a state with a leader, and writes the leader's name to storyKey.
func (l *lab) appointLeader(
	ctx context.Context, what string, ok func(*State) bool,
) (*State, error) {
	now, err := l.await(ctx, what, ok)
	if err == nil {
		_, err = l.client.Put(ctx, []byte(storyKey), []byte(now.Leader.String()))
	}
	return now, err
}

// awaitSuccessor waits until the connected nodes have a leader, and writes its name to storyKey.
func (l *lab) awaitSuccessor(ctx context.Context, s *Story) error {
	now, err := l.appointLeader(ctx, "the others elect a leader", func(now *State) bool {
		return now.Leader != 0 && now.Leader != s.Old
	})
	if err == nil {
		s.New, s.NewTerm = now.Leader, now.node(now.Leader).Term
	}
	return err
}

func (l *lab) unplugLeader(ctx context.Context, s *Story) error {
	if err := l.meetLeader(ctx, s); err != nil { // the leader may have changed since
		return err
	}
	s.unpluggedAt = time.Now()
	if _, err := l.arrange(ctx, "Unplug "+s.Old.String(), s.Old); err != nil {
		return err
	}
	if err := l.awaitSuccessor(ctx, s); err != nil {
		return err
	}
	// The old leader's value is now stale, and it does not know yet. This is the dangerous moment,
	// and it is too short for a click.
	var sending sync.WaitGroup
	defer sending.Wait()
	sending.Go(func() { s.Requests = l.sendToOldLeader(ctx, s.Old, s.unpluggedAt) })
	_, err := l.await(ctx, "the old leader steps down", func(now *State) bool {
		return now.node(s.Old).Role != roleLeader
	})
	if err != nil {
		return err
	}
	s.StepDownMillis = time.Since(s.unpluggedAt).Milliseconds()
	_, err = l.await(ctx, "writes succeed again", func(now *State) bool {
		i := slices.IndexFunc(now.Failovers, func(f Failover) bool { return f.Term > s.OldTerm })
		if i >= 0 {
			s.FailoverMillis = now.Failovers[i].Millis
		}
		return i >= 0
	})
	return err
}

// keepUnplugged restores the situation after the election, if it has changed.
func (l *lab) keepUnplugged(ctx context.Context, s *Story) (err error) {
	if s.Suspended {
		if err := l.meetLeader(ctx, &Story{}); err != nil { // to pause placement again
			return err
		}
		s.unpluggedAt = time.Now()
	}
	changed, err := l.arrange(ctx, "Leave only "+s.Old.String()+" unplugged", s.Old)
	s.Rearranged = changed && !s.Suspended
	if err == nil {
		_, err = l.await(ctx, "the old leader responds", func(now *State) bool {
			return now.node(s.Old).Responding && now.node(s.Old).Role != roleLeader
		})
	}
	if err != nil {
		return err
	}
	if now := l.state(); now.Leader == s.New && now.node(s.New).Term == s.NewTerm {
		return nil
	}
	return l.awaitSuccessor(ctx, s)
}

func (l *lab) queryOldLeader(ctx context.Context, s *Story) error {
	if err := l.keepUnplugged(ctx, s); err != nil {
		return err
	}
	s.Requests = slices.Concat(s.Requests, l.sendToOldLeader(ctx, s.Old, s.unpluggedAt))
	return nil
}

// sendToOldLeader sends a write of the node's own name and a read, concurrently.
func (l *lab) sendToOldLeader(ctx context.Context, id ids.NodeID, unplugged time.Time) []Request {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	believes, _ := l.cluster.describe(ctx, id) // a failure shows in the responses
	requests := []kv.Request{
		{Verb: kv.VerbPut, Key: []byte(storyKey), Value: []byte(id.String())},
		{Verb: kv.VerbGet, Key: []byte(storyKey)},
	}
	results := make([]Request, len(requests))
	var wg sync.WaitGroup
	for i, request := range requests {
		wg.Go(func() {
			began := time.Now()
			response, err := l.cluster.send(ctx, id, request)
			r := Request{
				Verb: request.Verb.String(), Role: believes.Role,
				AfterMillis: began.Sub(unplugged).Milliseconds(),
				TookMillis:  time.Since(began).Milliseconds(),
			}
			if err != nil {
				r.Detail = err.Error()
			} else {
				r.Code, r.MaybeApplied = response.Code.String(), response.MaybeApplied
				r.Detail = response.Message + string(response.Value)
			}
			results[i] = r
		})
	}
	wg.Wait()
	return results
}

func (l *lab) plugBackIn(ctx context.Context, s *Story) error {
	if err := l.keepUnplugged(ctx, s); err != nil {
		return err
	}
	before, began := l.state(), time.Now()
	if _, err := l.arrange(ctx, "Plug "+s.Old.String()+" back in", outside); err != nil {
		return err
	}
	now, err := l.await(ctx, "the old leader catches up", func(now *State) bool {
		return now.unanimous() && now.node(s.Old).Commit >= before.node(s.New).Commit
	})
	if err != nil {
		return err
	}
	s.CatchUpMillis = time.Since(began).Milliseconds()
	s.Undisturbed = now.node(now.Leader).Term == s.NewTerm
	s.CommitBefore, s.CommitAfter = before.node(s.Old).Commit, now.node(s.Old).Commit
	s.New, s.NewTerm = now.Leader, now.node(now.Leader).Term
	r, err := l.client.Get(ctx, []byte(storyKey))
	s.Value = string(r.Value[:min(len(r.Value), maxShownValue)])
	if errors.Is(err, client.ErrNotFound) { // the user may have deleted it
		return nil
	}
	return err
}
