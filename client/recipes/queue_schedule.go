package recipes

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// When is the time at which a scheduled job becomes due; see [After] and [At].
type When struct {
	delay time.Duration
	at    time.Time
	fixed bool
}

// After makes a job due d after its transaction's first read, according to the cluster's clocks.
// With a d of zero or less, the job is due at once.
func After(d time.Duration) When { return When{delay: d} }

// At makes a job due when the cluster's clocks reach t, or at once if they have.
func At(t time.Time) When { return When{at: t, fixed: true} }

// due returns the due time, given the current one.
func (w When) due(now int64) int64 {
	at := w.at
	if !w.fixed {
		at = time.UnixMilli(now).Add(w.delay)
	}
	return max(now, at.Add(time.Millisecond-1).UnixMilli())
}

// Schedule is like [Queue.Put] for jobs that no consumer receives before they are due. It returns
// the ID of the first, and the others have consecutive IDs. [Queue.Delete] cancels a job.
func (q *Queue) Schedule(ctx context.Context, when When, bodies ...[]byte) (id int64, err error) {
	err = q.c.Txn(ctx, func(tx *client.Tx) (err error) {
		id, err = q.ScheduleIn(tx, when, bodies...)
		return err
	})
	if err != nil {
		return 0, err
	}
	return id, nil
}

// ScheduleIn is like [Queue.Schedule] within a transaction: the jobs exist once it commits. Each
// job counts as three of the transaction's writes.
func (q *Queue) ScheduleIn(tx *client.Tx, when When, bodies ...[]byte) (id int64, err error) {
	const lastYear = 9999
	if when.fixed && (when.at.IsZero() || when.at.Year() < 1 || when.at.Year() > lastYear) {
		return 0, invalid("schedule", "the time is zero or out of range: for a job that is due at once, use Put")
	}
	if len(bodies) == 0 {
		return 0, nil
	}
	if _, err := q.lowest(tx.NoConflict()); err != nil { // chooses the snapshot, and so the time
		return 0, err
	}
	last, err := tx.Sequence(q.next, int64(len(bodies)))
	if err != nil {
		return 0, err
	}
	id = last - int64(len(bodies)-1)
	for i, body := range bodies {
		tx.Put(numberKey(q.bodies, id+int64(i)), body)
		q.putRecord(tx, id+int64(i), jobRecord{Due: when.due(clusterTime(tx)), Size: len(body)})
	}
	return id, nil
}
