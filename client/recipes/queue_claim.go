package recipes

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"strconv"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
)

// The defaults of [ClaimOptions].
const (
	DefaultClaimTimeout = 30 * time.Second
	DefaultMaxAttempts  = 20
)

const (
	// maxClaims limits the jobs that one transaction claims.
	maxClaims = 256
	// maxSpread limits how far from the head of the queue a claim begins; see Queue.noteClaim.
	maxSpread = 256

	claimExpired = "the claim expired"
)

// ClaimOptions are the terms of a claim. The zero value has the defaults.
type ClaimOptions struct {
	// Timeout is how long the job is hidden from other consumers, unless the claim is extended.
	Timeout time.Duration
	// MaxAttempts is the number of attempts after which a job is set aside, if the last one fails
	// or its claim expires; see [Queue.DeadJobs].
	MaxAttempts int
}

func (o ClaimOptions) withDefaults() (ClaimOptions, error) {
	o.Timeout = cmp.Or(o.Timeout, DefaultClaimTimeout)
	o.MaxAttempts = cmp.Or(o.MaxAttempts, DefaultMaxAttempts)
	if o.MaxAttempts < 0 {
		return o, invalid("claim", "MaxAttempts is negative: for no limit, use math.MaxInt")
	}
	return o, checkTimeout("claim", o.Timeout)
}

func checkTimeout(verb string, d time.Duration) error {
	if d < time.Millisecond {
		return invalid(verb, fmt.Sprintf("the timeout is %v: give at least a millisecond, as in 30*time.Second", d))
	}
	return nil
}

// Claim hides a job from other consumers for a time, and returns it. It waits for one until ctx
// ends. Unless the caller finishes the job or extends the claim in time, the job is delivered
// again. So it is if the error is [client.ErrUnknownOutcome]. Most programs should use
// [Queue.Work], which does all this.
//
// Consumers receive items in order until their claims conflict, and then roughly in order, so that
// they need not take turns. For strict order, use [Queue.TakeIn]. Jobs that were delayed or have
// returned come in the order of their due times, and alternate with the items.
//
// A claim is a write, so it fails with [client.ErrReadOnly] while the prefix or a disk is full.
// [Queue.TakeIn] still works then.
func (q *Queue) Claim(ctx context.Context, o ClaimOptions) (*Job, error) {
	jobs, err := q.awaitClaim(ctx, ctx, 1, o)
	if err != nil {
		return nil, err
	}
	return jobs[0], nil
}

// TryClaim is like [Queue.Claim], but fails with [client.ErrNotFound] instead of waiting. It may
// miss a job that another client has only just added.
func (q *Queue) TryClaim(ctx context.Context, o ClaimOptions) (*Job, error) {
	for {
		jobs, idle, err := q.claim(ctx, 1, o)
		switch {
		case err != nil:
			return nil, err
		case len(jobs) > 0:
			return jobs[0], nil
		case idle.next > idle.now():
			return nil, &client.Error{Verb: "claim", Kind: client.ErrNotFound, Detail: "no job is due"}
		}
	}
}

// awaitClaim claims between 1 and n jobs. It waits for them until ctx ends, and its transactions
// use txnCtx.
func (q *Queue) awaitClaim(ctx, txnCtx context.Context, n int, o ClaimOptions) ([]*Job, error) {
	jobs, idle, err := q.claim(txnCtx, n, o)
	if len(jobs) > 0 || err != nil {
		return jobs, err
	}
	waited, err := q.acquireTurn(ctx, "claim")
	if err != nil {
		return nil, err
	}
	defer q.releaseTurn()
	if waited {
		idle.next = 0 // the finding is out of date
	}
	err = q.await(ctx, idle, func() (found bool, idle idleQueue, err error) {
		jobs, idle, err = q.claim(txnCtx, n, o)
		return len(jobs) > 0, idle, err
	})
	return jobs, err
}

// claim claims up to n jobs in one transaction. If it finds none, it describes the queue.
func (q *Queue) claim(
	ctx context.Context, n int, o ClaimOptions,
) (jobs []*Job, idle idleQueue, err error) {
	if o, err = o.withDefaults(); err != nil {
		return nil, idle, err
	}
	tried := false
	err = q.c.Txn(ctx, func(tx *client.Tx) (err error) {
		friend.Static[client.Client]().MovesOn(tx)
		if jobs = nil; tried {
			q.noteClaim(true)
		}
		began := localTime()
		var found []storedJob
		if found, tried, err = q.choose(tx, n); err != nil {
			return err
		}
		for _, j := range found {
			if job := q.claimJob(tx, j, o); job != nil {
				job.began, jobs = began, append(jobs, job)
			}
		}
		if idle = (idleQueue{version: tx.Snapshot(), local: localTime()}); !tried {
			idle, err = q.describeIdle(tx)
		}
		return err
	})
	if err != nil {
		return nil, idle, err
	}
	if tried {
		q.noteClaim(false)
	}
	return jobs, idle, nil
}

// noteClaim adapts the spread. Consumers that all claimed the first item would commit one at a
// time, so each begins at a random distance from the head. The spread is zero without contention,
// and otherwise settles where about one claim in twenty conflicts.
func (q *Queue) noteClaim(conflicted bool) {
	spread := q.spread.Load() // a lost update does no harm
	if conflicted {
		q.spread.Store(min(4*spread+4, maxSpread))
	} else {
		q.spread.Store(spread * 15 / 16)
	}
}

// choose returns up to n jobs, whose items or timers it has deleted. Only those can cause a
// conflict. tried reports whether the queue had anything that was due.
func (q *Queue) choose(tx *client.Tx, n int) (jobs []storedJob, tried bool, _ error) {
	floor, err := q.lowest(tx.NoConflict())
	if err != nil {
		return nil, false, err
	}
	limit := n + int(q.spread.Load())
	timers, items, err := q.heads(tx, limit, func() ([]storedJob, error) {
		return q.firstItems(tx.NoConflict(), q.item(floor), q.end(), limit, client.KeysOnly())
	})
	if err != nil || len(items)+len(timers) == 0 {
		return nil, false, err
	}
	forDue, forItems := share(n, len(timers), len(items))
	if jobs, err = q.readJobs(tx, randomRun(timers, forDue)); err != nil {
		return nil, true, err
	}
	for _, j := range jobs {
		q.deleteRecord(tx, j.id, j.record)
	}
	if forItems == 0 {
		return jobs, true, nil
	}
	run := randomRun(items, forItems)
	if run[0].id == items[0].id { // otherwise all concurrent claims would conflict on the floor
		if err := q.raiseFloor(tx, floor, run[0].id); err != nil {
			return nil, true, err
		}
	}
	items, err = q.readItems(tx, run)
	for _, j := range items {
		tx.Delete(q.item(j.id))
		tx.Put(numberKey(q.bodies, j.id), j.body)
	}
	return append(jobs, items...), true, err
}

// readItems reads the bodies of consecutive items. Only a scan can stop at takeBytes, but a get
// allows a parallel commit.
func (q *Queue) readItems(tx *client.Tx, run []storedJob) ([]storedJob, error) {
	if len(run) > 1 {
		return q.firstItems(tx, q.item(run[0].id), q.item(run[len(run)-1].id+1), len(run))
	}
	r, err := tx.Get(q.item(run[0].id))
	return []storedJob{{id: run[0].id, body: r.Value}}, err
}

// randomRun returns n consecutive elements.
func randomRun[T any](all []T, n int) []T { return all[randomBelow(len(all)-n+1):][:n] }

// raiseFloor raises the floor to the first item, if it lags far behind. A producer that has added
// a lower item conflicts with the scan, and one that has yet to commit conflicts with the write.
func (q *Queue) raiseFloor(tx *client.Tx, floor, first int64) error {
	if first-floor < floorStep {
		return nil
	}
	if _, err := q.lowest(tx); err != nil {
		return err
	}
	if _, err := q.firstItems(tx, q.item(floor), q.item(first), 1, client.KeysOnly()); err != nil {
		return err
	}
	tx.PutIfSpace(q.floor, strconv.AppendInt(nil, first, 10))
	return nil
}

// claimJob writes the claim of a chosen job. If its last claim has expired, it sets the job aside
// instead, and returns nil.
func (q *Queue) claimJob(tx *client.Tx, j storedJob, o ClaimOptions) *Job {
	r := j.record
	if r.Claim != "" {
		r.Error = claimExpired
	}
	if r.Last {
		q.putDead(tx, j.id, r)
		return nil
	}
	r.Attempts++
	r.Due, r.Claim = After(o.Timeout).due(clusterTime(tx)), rand.Text()
	r.Size, r.Last = len(j.body), r.Attempts >= o.MaxAttempts
	q.putRecord(tx, j.id, r)
	return &Job{
		ID: j.id, Body: j.body, Attempt: r.Attempts, LastError: r.Error,
		queue: q, id: j.id, token: r.Claim,
	}
}
