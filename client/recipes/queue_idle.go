package recipes

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// Idle consumers do not poll. One per Queue watches the items and the timers, and the others wait
// for its turn. Every idle process sees each new job, so one that keeps finding the job gone waits
// for a random time before it looks. It does not look at all if the watch reports meanwhile that
// the job was taken.

const (
	// The random wait grows by doubling, from minJitter to maxJitter.
	minJitter = 4 * time.Millisecond
	maxJitter = 128 * time.Millisecond
	// maxPending limits the jobs that an idle consumer tracks. Of any others, it keeps only the
	// earliest due time.
	maxPending = 1024
	// maxIdle is the longest wait between two looks at the queue.
	maxIdle = time.Hour
)

// idleQueue describes a queue in which a consumer has found no job.
type idleQueue struct {
	version client.Version // the snapshot
	local   time.Time      // a local time at which the cluster had reached it
	next    int64          // when to look again, unless the queue changes
}

// now estimates the cluster time.
func (i idleQueue) now() int64 {
	return i.version.Time().Add(localTime().Sub(i.local)).UnixMilli()
}

func localTime() time.Time {
	return time.Now() //lint:allow clock measures intervals, on which safety does not depend
}

// describeIdle finds the next due time, in a transaction that has found no job.
func (q *Queue) describeIdle(tx *client.Tx) (idleQueue, error) {
	idle := idleQueue{version: tx.Snapshot(), local: localTime(), next: never}
	first, err := q.firstTimers(tx, never, 1)
	if len(first) > 0 {
		idle.next = first[0].due
	}
	return idle, err
}

// acquireTurn blocks until no other call is waiting for a job, and reports whether it had to.
func (q *Queue) acquireTurn(ctx context.Context, verb string) (waited bool, _ error) {
	select {
	case q.turn <- struct{}{}:
		return false, nil
	default:
	}
	select {
	case q.turn <- struct{}{}:
		return true, nil
	case <-ctx.Done():
		return true, &client.Error{Verb: verb, Kind: client.ErrUnavailable, Cause: ctx.Err(),
			Detail: "still queued behind earlier calls that are waiting for an item"}
	}
}

func (q *Queue) releaseTurn() { <-q.turn }

// await calls look whenever a job may be due, until it has found one. REQUIRES: the caller has the
// turn.
func (q *Queue) await(
	ctx context.Context, idle idleQueue, look func() (found bool, _ idleQueue, _ error),
) error {
	for {
		waits := idle.next > idle.now()
		if waits {
			if err := q.wait(ctx, idle); err != nil {
				return err
			}
		}
		found, next, err := look()
		switch idle = next; {
		case err != nil:
			return err
		case found:
			q.jitter /= 4
			return nil
		case waits:
			q.jitter = min(max(2*q.jitter, minJitter), maxJitter)
		}
	}
}

// wait blocks until a job may be due.
func (q *Queue) wait(ctx context.Context, idle idleQueue) error {
	watching, wake := context.WithCancel(ctx)
	defer wake()
	jitter := randomBelow(q.jitter + 1).Milliseconds()
	pending := make(map[string]int64) // the due times of the items and timers that were added
	until := func() time.Duration {
		next := idle.next
		for _, due := range pending {
			next = min(next, due)
		}
		return time.Duration(min(next-idle.now(), maxIdle.Milliseconds())+jitter) * time.Millisecond
	}
	alarm := time.AfterFunc(until(), wake) //lint:allow clock waits for the next due time
	defer alarm.Stop()
	after := client.AfterVersion(idle.version)
	for batch, err := range q.c.Watch(watching, q.timers, q.end(), after, client.Unordered()) {
		if woken := watching.Err() != nil && ctx.Err() == nil; woken ||
			errors.Is(err, client.ErrTooOld) {
			return nil
		}
		if err != nil {
			return err
		}
		if batch.Version.Time().UnixMilli() > idle.now() { // the cluster time may have jumped
			idle.version, idle.local = batch.Version, localTime()
		}
		for _, e := range batch.Events {
			due := idle.now()
			if bytes.HasPrefix(e.Key, q.timers) {
				t, _ := q.parseTimer(e.Key) // the next look reports a foreign key
				due = max(due, t.due)
			}
			switch {
			case e.Deleted:
				delete(pending, string(e.Key))
			case len(pending) < maxPending:
				pending[string(e.Key)] = due
			default:
				idle.next = min(idle.next, due)
			}
		}
		alarm.Reset(until())
	}
	return nil
}
