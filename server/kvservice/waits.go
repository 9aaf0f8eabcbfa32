package kvservice

import (
	"math"
	"time"

	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// minReportedWait keeps the waits out of most responses. They need no cluster version, because
// clients ignore unknown fields of a response.
const minReportedWait = time.Millisecond

// noteWaits sets the waits that the request's response reports.
func (p *pending) noteWaits(r *kv.Response, now time.Duration) {
	times := p.trace.Times(p.began, now, p.request.Verb.Reads())
	micros := func(s reqtrace.Stage) uint32 {
		if times[s] < minReportedWait {
			return 0
		}
		return uint32(min(times[s].Microseconds(), math.MaxUint32))
	}
	p.waits.QueueMicros = micros(reqtrace.Queue)
	p.waits.LockMicros = max(micros(reqtrace.LockWait), r.Waits.LockMicros)
}

// withWaits returns the response to send, which is scratch if it has to be copied.
func (q *queuedResponse) withWaits(scratch *kv.Response) *kv.Response {
	if q.waits == (kv.Waits{}) {
		return q.response
	}
	*scratch = *q.response
	scratch.Waits = q.waits
	return scratch
}
