package recipes

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"

	"github.com/flotilla-kv/flotilla/client"
)

// An item that is claimed or scheduled is stored as a job, in three keys: a record, a body and a
// timer. The timers are an index of the records by due time. Only the record and the timer are
// rewritten, so a large body is copied once, by its first claim.
//
// Every transaction that changes a job reads its record and writes or deletes it, so they are
// serialized. The record names the current claim by a random token, which fences all earlier
// holders. Time only decides when the next claim may replace that token. Safety therefore needs no
// clock, and since all times come from snapshots, neither does anything else need the client's.
//
// These keys are outside the span of the items. A consumer that knows only items therefore cannot
// take a job that is claimed or not yet due, and competes for an item by deleting it, as a claim
// does.

const (
	// numberDigits is the width of the numbers in keys.
	numberDigits = 19
	// never is the due time of a timer that does not exist.
	never = math.MaxInt64
)

// jobRecord is the state of a job. Times are cluster times in Unix milliseconds.
type jobRecord struct {
	Due      int64  `json:"due"`  // when it can be claimed; for a dead job, when it was set aside
	Size     int    `json:"size"` // of the body
	Attempts int    `json:"attempts,omitzero"`
	Claim    string `json:"claim,omitzero"` // the token of the claim, which expires at Due
	Last     bool   `json:"last,omitzero"`  // if the claim expires, the job is set aside
	Error    string `json:"error,omitzero"` // why the last attempt failed
}

// storedJob is a job as a transaction has read it.
type storedJob struct {
	id     int64
	record jobRecord
	body   []byte
}

// timer is the content of a timer's key.
type timer struct{ due, id int64 }

func numberKey(prefix []byte, n int64) []byte {
	return fmt.Appendf(bytes.Clone(prefix), "%0*d", numberDigits, n)
}

func (q *Queue) timerKey(t timer) []byte {
	return numberKey(append(numberKey(q.timers, t.due), '/'), t.id)
}

func (q *Queue) parseTimer(key []byte) (t timer, err error) {
	due, id, _ := bytes.Cut(key[len(q.timers):], []byte("/"))
	if t.due, err = number(key, due); err == nil {
		t.id, err = number(key, id)
	}
	if err == nil && !bytes.Equal(key, q.timerKey(t)) {
		err = foreignKey(key, "a timer", key[len(q.timers):])
	}
	return t, err
}

func (r jobRecord) encode() []byte {
	text, _ := json.Marshal(r) // numbers and strings cannot fail
	return text
}

func parseRecord(key, text []byte) (r jobRecord, err error) {
	if json.Unmarshal(text, &r) != nil || r.Due <= 0 {
		return r, foreignKey(key, "a job's record", text)
	}
	return r, nil
}

// clusterTime returns the time of a transaction that has made a read.
func clusterTime(tx *client.Tx) int64 { return tx.Snapshot().Time().UnixMilli() }

// putRecord writes a job's record and its timer.
func (q *Queue) putRecord(tx *client.Tx, id int64, r jobRecord) {
	tx.Put(numberKey(q.records, id), r.encode())
	tx.Put(q.timerKey(timer{r.Due, id}), nil)
}

// deleteRecord deletes a job's record and its timer.
func (q *Queue) deleteRecord(tx *client.Tx, id int64, r jobRecord) {
	tx.Delete(numberKey(q.records, id))
	tx.Delete(q.timerKey(timer{r.Due, id}))
}

func (q *Queue) deleteJob(tx *client.Tx, id int64, r jobRecord) {
	q.deleteRecord(tx, id, r)
	tx.Delete(numberKey(q.bodies, id))
}

// putDead writes the record of a job that is set aside.
func (q *Queue) putDead(tx *client.Tx, id int64, r jobRecord) {
	r.Due, r.Claim, r.Last = clusterTime(tx), "", false
	tx.Put(numberKey(q.dead, id), r.encode())
}

// firstTimers returns the earliest timers that are due by the given time, up to a limit.
func (q *Queue) firstTimers(tx *client.Tx, by int64, limit int) (all []timer, _ error) {
	start, end := numberKey(q.timers, 0), client.PrefixEnd(numberKey(q.timers, by))
	for row, err := range tx.NoConflict().Scan(start, end, client.WithLimit(limit)) {
		if err != nil {
			return nil, err
		}
		t, err := q.parseTimer(row.Key)
		if err != nil {
			return nil, err
		}
		all = append(all, t)
	}
	return all, nil
}

// readJobs reads the jobs of some timers, until their bodies total takeBytes. It deletes the
// remains of a job that has lost a key, as happens while the queue's prefix is being deleted.
func (q *Queue) readJobs(tx *client.Tx, timers []timer) (jobs []storedJob, _ error) {
	if len(timers) == 0 {
		return nil, nil
	}
	keys := make([][]byte, len(timers))
	for i, t := range timers {
		keys[i] = numberKey(q.records, t.id)
	}
	records, err := tx.GetAll(keys...)
	if err != nil {
		return nil, err
	}
	for i, size := 0, 0; i < len(timers) && size < takeBytes; i++ {
		var r jobRecord
		if records[i].Value != nil {
			if r, err = parseRecord(keys[i], records[i].Value); err != nil {
				return nil, err
			}
		}
		if records[i].Value == nil || r.Due != timers[i].due {
			tx.Delete(q.timerKey(timers[i]))
			continue
		}
		jobs, size = append(jobs, storedJob{id: timers[i].id, record: r}), size+r.Size
	}
	// A body does not change while its record exists.
	if err := q.readBodies(tx.NoConflict(), jobs); err != nil {
		return nil, err
	}
	whole := jobs[:0]
	for _, j := range jobs {
		if j.body != nil {
			whole = append(whole, j)
		} else {
			q.deleteRecord(tx, j.id, j.record)
		}
	}
	return whole, nil
}

func (q *Queue) readBodies(r client.Reader, jobs []storedJob) error {
	if len(jobs) == 0 {
		return nil
	}
	keys := make([][]byte, len(jobs))
	for i, j := range jobs {
		keys[i] = numberKey(q.bodies, j.id)
	}
	bodies, err := r.GetAll(keys...)
	for i, body := range bodies {
		jobs[i].body = body.Value
	}
	return err
}

// share divides n places between the jobs that are due and the items. Each side gets half if it
// can use them, so that neither a backlog nor a flood of retries starves the other.
func share(n, due, items int) (forDue, forItems int) {
	forDue = min(due, max(n-items, (n+randomBelow(2))/2))
	return forDue, min(items, n-forDue)
}

func randomBelow[N ~int | ~int64](n N) N {
	return rand.N(n) //lint:allow random spreads consumers, which the simulator does not run
}
