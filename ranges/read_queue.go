package ranges

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// readQueue has the reads that wait for a reader. All reads that are ready when the reader
// starts share its iterator, but for most of the scans, if there are many: they take long, and
// others wait for their turn here and at other ranges.
type readQueue struct {
	mu        sync.Mutex
	list      []*read // of single keys
	scans     []*read
	scheduled bool
	// replacing is the number of snapshots and splits that are replacing the data. While it
	// is above 0, the data of the replica may change under the readers in a way that its
	// published state does not show yet.
	replacing atomic.Int32
}

// long says whether the read may take so long that others have their turn first.
func (rd *read) long() bool {
	return rd.req.Verb.Keys() == kv.Span || rd.req.Verb == kv.VerbAsk && rd.req.Limit != 1
}

func (q *readQueue) push(rd *read, r *Replica) {
	if rd.long() {
		rd.queued = r.table.cfg.Physical.Monotonic()
	}
	q.mu.Lock()
	if rd.long() {
		q.scans = append(q.scans, rd)
	} else {
		q.list = append(q.list, rd)
	}
	start := !q.scheduled
	q.scheduled = true
	q.mu.Unlock()
	if start {
		r.table.cfg.Execute(r.serveReads)
	}
}

// shed refuses the scans that have waited too long. It leaves enough for one job, so that a range
// whose readers come seldom serves all the same.
func (q *readQueue) shed(now func() time.Duration) {
	q.mu.Lock()
	n := 0
	if most := len(q.scans) - maxScansPerJob; most > 0 {
		for before := now() - maxScanWait; n < most && q.scans[n].queued < before; {
			n++
		}
	}
	late := takeReads(&q.scans, n)
	q.mu.Unlock()
	for _, rd := range late {
		rd.answer(waitedTooLong())
	}
}

func waitedTooLong() *kv.Response {
	return beyond("a scan waits for " + maxScanWait.String() + " at most behind others of its range")
}

func (q *readQueue) take() (list []*read, more bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	list = takeReads(&q.list, maxReadsPerJob)
	list = append(list, takeReads(&q.scans, maxScansPerJob)...)
	q.scheduled = len(q.list)+len(q.scans) > 0
	return list, q.scheduled
}

func takeReads(from *[]*read, most int) []*read {
	n := min(len(*from), most)
	list := (*from)[:n:n]
	if *from = (*from)[n:]; len(*from) == 0 {
		*from = nil
	}
	return list
}

// replace is called before the data changes; replaced is called when the state shows the
// new data, or when nothing has changed.
func (q *readQueue) replace()  { q.replacing.Add(1) }
func (q *readQueue) replaced() { q.replacing.Add(-1) }

func (q *readQueue) isReplacing() bool { return q.replacing.Load() > 0 }
