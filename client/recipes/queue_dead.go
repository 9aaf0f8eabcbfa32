package recipes

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// deadPage is the number of dead jobs that DeadJobs reads at once.
const deadPage = 256

// DeadJob is a job that was set aside. It stays until [Queue.Requeue] or [Queue.Delete].
type DeadJob struct {
	ID       int64
	Body     []byte
	Attempts int
	Error    string    // why the last attempt failed
	Time     time.Time // when the job was set aside
}

// DeadJobs iterates over the jobs that were set aside, by ID. It reads them in pages, each from its
// own snapshot, and the loop may requeue or delete them. An error ends the sequence.
func (q *Queue) DeadJobs(ctx context.Context) iter.Seq2[DeadJob, error] {
	return func(yield func(DeadJob, error) bool) {
		for from := int64(0); ; {
			var page []storedJob
			err := q.c.View(ctx, func(r client.Reader) (err error) {
				page, err = q.readDead(r, from)
				return err
			})
			if err != nil {
				yield(DeadJob{}, err)
			}
			if err != nil || len(page) == 0 {
				return
			}
			for _, j := range page {
				r := j.record
				if !yield(DeadJob{j.id, j.body, r.Attempts, r.Error, time.UnixMilli(r.Due)}, nil) {
					return
				}
				from = j.id + 1
			}
		}
	}
}

// readDead reads a page of the dead jobs whose IDs are at least from.
func (q *Queue) readDead(r client.Reader, from int64) (page []storedJob, _ error) {
	size, limit := 0, client.WithLimit(deadPage)
	for row, err := range r.Scan(numberKey(q.dead, from), numberKey(q.dead, never), limit) {
		if err != nil {
			return nil, err
		}
		var j storedJob
		if j.id, err = idOf(q.dead, row.Key); err != nil {
			return nil, err
		}
		if j.record, err = parseRecord(row.Key, row.Value); err != nil {
			return nil, err
		}
		if page, size = append(page, j), size+j.record.Size; size >= takeBytes {
			break
		}
	}
	return page, q.readBodies(r, page)
}

// Requeue makes a dead job due again, with no attempts. If the queue has no dead job with this ID,
// the error is [client.ErrNotFound].
func (q *Queue) Requeue(ctx context.Context, id int64) error {
	key := numberKey(q.dead, id)
	return q.c.Txn(ctx, func(tx *client.Tx) error {
		stored, err := tx.Get(key)
		if errors.Is(err, client.ErrNotFound) {
			return &client.Error{Verb: "requeue job", Kind: client.ErrNotFound,
				Detail: fmt.Sprintf("job %d is not set aside: DeadJobs lists those that are", id)}
		}
		if err != nil {
			return err
		}
		r, err := parseRecord(key, stored.Value)
		tx.Delete(key)
		q.putRecord(tx, id, jobRecord{Due: clusterTime(tx), Size: r.Size})
		return err
	})
}

// Delete removes a job, whether it is waiting, scheduled, claimed or dead. The holder of a claim
// can then no longer finish it. If the queue has no such job, the error is [client.ErrNotFound].
func (q *Queue) Delete(ctx context.Context, id int64) error {
	return q.c.Txn(ctx, func(tx *client.Tx) error { return q.DeleteIn(tx, id) })
}

// DeleteIn is like [Queue.Delete] within a transaction.
func (q *Queue) DeleteIn(tx *client.Tx, id int64) error {
	item, record, dead := q.item(id), numberKey(q.records, id), numberKey(q.dead, id)
	found, err := tx.GetAll(item, record, dead)
	switch {
	case err != nil:
		return err
	case found[0].Value != nil:
		tx.Delete(item)
	case found[1].Value != nil:
		r, err := parseRecord(record, found[1].Value)
		if err != nil {
			return err
		}
		q.deleteJob(tx, id, r)
	case found[2].Value != nil:
		tx.Delete(dead)
		tx.Delete(numberKey(q.bodies, id))
	default:
		return &client.Error{Verb: "delete job", Kind: client.ErrNotFound,
			Detail: fmt.Sprintf("the queue has no job %d", id)}
	}
	return nil
}
