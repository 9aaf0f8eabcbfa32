package recipes

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// ErrClaimLost means that a [Job] no longer belongs to the caller: its claim has expired and
// another consumer has taken over, or the job was finished, released, set aside or deleted.
var ErrClaimLost = errors.New("the claim was lost")

// maxErrorBytes is the length to which a job's stored error is truncated.
const maxErrorBytes = 1024

// Job is a claim on an item of a [Queue]. It is safe for concurrent use.
//
// Its methods fail with [ErrClaimLost] once the claim has ended. An expired claim ends only when
// another consumer finds the job, so a late result is accepted until then. After
// [client.ErrUnknownOutcome] it is safe to repeat a call, or a transaction with [Job.FinishIn]: if
// the first has ended the claim, the second fails with ErrClaimLost.
type Job struct {
	// ID is unique within the queue, and the same in all attempts. Use it as an idempotency key for
	// effects outside the cluster, which may be repeated.
	ID        int64
	Body      []byte
	Attempt   int    // 1 for the first
	LastError string // why the previous attempt failed

	queue    *Queue
	id       int64
	token    string
	began    time.Time                 // a local time before the claim's timeout started
	ending   atomic.Bool               // a transaction has tried to end the claim
	ended    atomic.Bool               // a call has ended the claim
	finisher atomic.Pointer[client.Tx] // the last transaction in which FinishIn succeeded
}

// check returns the job's record if the claim is current. The transaction commits only if it still
// is by then.
func (j *Job) check(tx *client.Tx, verb string) (r jobRecord, _ error) {
	key := numberKey(j.queue.records, j.id)
	stored, err := tx.Get(key)
	if errors.Is(err, client.ErrNotFound) {
		return r, &client.Error{Verb: verb, Key: key, Kind: ErrClaimLost,
			Detail: "the job has already been finished, set aside or deleted"}
	}
	if err == nil {
		r, err = parseRecord(key, stored.Value)
	}
	if err == nil && r.Claim != j.token {
		err = &client.Error{Verb: verb, Key: key, Kind: ErrClaimLost,
			Detail: "the job has returned to the queue: if its claim expired, extend it in time, or use a longer timeout"}
	}
	return r, err
}

// update deletes the job's record and its timer, and calls write to replace them.
func (j *Job) update(ctx context.Context, verb string, write func(*client.Tx, jobRecord)) error {
	return j.queue.c.Txn(ctx, func(tx *client.Tx) error {
		r, err := j.check(tx, verb)
		if err == nil {
			j.queue.deleteRecord(tx, j.id, r)
			write(tx, r)
		}
		return err
	})
}

// end is update for a write that ends the claim.
func (j *Job) end(ctx context.Context, verb string, write func(*client.Tx, jobRecord)) error {
	err := j.update(ctx, verb, func(tx *client.Tx, r jobRecord) {
		j.ending.Store(true)
		write(tx, r)
	})
	if err == nil {
		j.ended.Store(true)
	}
	return err
}

// hasEnded reports whether the holder is known to have ended the claim.
func (j *Job) hasEnded() bool {
	tx := j.finisher.Load()
	return j.ended.Load() || tx != nil && tx.Version() != 0
}

// Extend makes the claim expire d from now.
func (j *Job) Extend(ctx context.Context, d time.Duration) error {
	if err := checkTimeout("extend job", d); err != nil {
		return err
	}
	return j.update(ctx, "extend job", func(tx *client.Tx, r jobRecord) {
		r.Due = After(d).due(clusterTime(tx))
		j.queue.putRecord(tx, j.id, r)
	})
}

// Finish removes the job from the queue.
func (j *Job) Finish(ctx context.Context) error { return j.queue.c.Txn(ctx, j.FinishIn) }

// FinishIn is like [Job.Finish] within a transaction. If the transaction's function returns
// FinishIn's error, its writes take effect exactly once, however often the job is started.
func (j *Job) FinishIn(tx *client.Tx) error {
	r, err := j.check(tx, "finish job")
	if err == nil {
		j.queue.deleteJob(tx, j.id, r)
		j.ending.Store(true)
		j.finisher.Store(tx)
	}
	return err
}

// Release returns the job to the queue, to be due after a delay. The attempt does not count.
func (j *Job) Release(ctx context.Context, delay time.Duration) error {
	return j.end(ctx, "release job", func(tx *client.Tx, r jobRecord) {
		r.Attempts--
		j.retry(tx, r, delay)
	})
}

// Fail records why the attempt has failed, and returns the job to the queue, to be due after a
// delay. After the last attempt, it sets the job aside instead.
func (j *Job) Fail(ctx context.Context, cause error, delay time.Duration) error {
	return j.end(ctx, "fail job", func(tx *client.Tx, r jobRecord) {
		if r.Error = errorText(cause); r.Last {
			j.queue.putDead(tx, j.id, r)
		} else {
			j.retry(tx, r, delay)
		}
	})
}

// SetAside is like [Job.Fail] for a job that no further attempt can complete.
func (j *Job) SetAside(ctx context.Context, cause error) error {
	return j.end(ctx, "set job aside", func(tx *client.Tx, r jobRecord) {
		r.Error = errorText(cause)
		j.queue.putDead(tx, j.id, r)
	})
}

func (j *Job) retry(tx *client.Tx, r jobRecord, delay time.Duration) {
	r.Due, r.Claim, r.Last = After(delay).due(clusterTime(tx)), "", false
	j.queue.putRecord(tx, j.id, r)
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	text := err.Error()
	return strings.ToValidUTF8(text[:min(len(text), maxErrorBytes)], "")
}
