package ranges

import (
	"bytes"
	"slices"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Limits of one response to kv.VerbNodeTimestamp.
const (
	maxNodeTimestampRanges = 8192 // of leaders, and again of dormant replicas
	maxNodeTimestampBytes  = 2 << 20
)

// nodeTimestamp is a kv.VerbNodeTimestamp request in progress. It consists of an ordinary timestamp
// request for each range that this node appears to lead, and of the same for its dormant replicas,
// so it needs no safety argument of its own.
type nodeTimestamp struct {
	req    *kv.Request
	done   func(*kv.Response)
	parts  []timestampPart // those of the leaders, then those of the marks
	left   atomic.Int64
	resume []byte
}

// timestampPart is the request's part in one range.
type timestampPart struct {
	start, end []byte
	ts         hlc.Timestamp // 0 if it has failed
}

func (t *Table) submitNodeTimestamp(req *kv.Request, done func(*kv.Response)) {
	t.cfg.Scan(func() { (&nodeTimestamp{req: req, done: done}).run(t) })
}

func (n *nodeTimestamp) run(t *Table) {
	leaders, entries, resume :=
		t.pageWithin(n.req.Key, n.req.End, maxNodeTimestampRanges, (*state).leads)
	n.resume, n.parts = resume, make([]timestampPart, 0, len(leaders)+len(entries))
	b := &leaseReads{table: t, list: make([]read, 0, len(leaders))}
	request := func(r *Replica, start, end []byte) {
		if i := len(n.parts); n.add(start, end) {
			req := &kv.Request{Verb: kv.VerbReadTimestamp}
			req.Key, req.End = n.parts[i].start, n.parts[i].end
			b.list = append(b.list, read{r: r, req: req, done: func(resp *kv.Response) {
				if resp.Code == kv.CodeOK {
					n.parts[i].ts = resp.Timestamp
				}
				n.finishOne()
			}})
		}
	}
	for _, r := range leaders {
		start := r.descriptor().GetStart()
		if n.req.Flags&kv.FlagBrief != 0 { // the whole response would wait for a slow lock
			for _, locked := range t.stalled.slowKeysOf(r.id) {
				request(r, start, locked.Key)
				start = locked.End
			}
		}
		request(r, start, r.descriptor().GetEnd())
	}
	for _, e := range entries {
		n.add([]byte(e.Mark.Start()), []byte(e.Mark.End()))
	}
	n.left.Store(int64(len(b.list)) + 1)
	if len(b.list) > 0 {
		b.begin()
	}
	n.confirmMarks(t, entries, n.parts[len(b.list):])
}

// add adds the part for a span, and reports whether it has any of the request's keys.
func (n *nodeTimestamp) add(start, end []byte) bool {
	start = slices.MaxFunc([][]byte{n.req.Key, start}, bytes.Compare)
	end = slices.MinFunc([][]byte{n.req.End, end}, bytes.Compare)
	if bytes.Compare(start, end) >= 0 {
		return false
	}
	n.parts = append(n.parts, timestampPart{start: start, end: end})
	return true
}

func (n *nodeTimestamp) confirmMarks(t *Table, entries []*dormant.Entry, parts []timestampPart) {
	if len(entries) == 0 {
		n.finishOne()
		return
	}
	ts, err := t.currentTime() // the ranges may have expiries
	if err != nil {
		n.finishOne()
		return
	}
	t.dormancy.marks.Confirm(entries, ts, func(outcomes []dormant.Outcome) {
		for i, outcome := range outcomes {
			if outcome != dormant.Confirmed {
				continue
			}
			if parts[i].ts = ts; t.cfg.Witness != nil {
				h := entries[i].Mark.Header()
				t.cfg.Witness.Read(h.Range, h.Term, ts, false)
			}
		}
		n.finishOne()
	})
}

func (n *nodeTimestamp) finishOne() {
	if n.left.Add(-1) > 0 {
		return
	}
	slices.SortFunc(n.parts, func(a, b timestampPart) int {
		return bytes.Compare(a.start, b.start)
	})
	resp, size := &kv.Response{ID: n.req.ID, ResumeKey: n.resume}, 0
	for _, part := range n.parts {
		if size > maxNodeTimestampBytes {
			resp.ResumeKey = part.start
			break
		}
		switch last := len(resp.Rows) - 1; {
		case part.ts == 0:
		case last >= 0 && bytes.Equal(resp.Rows[last].Value, part.start):
			size += len(part.end) - len(part.start)
			resp.Rows[last].Value = part.end
		default:
			size += len(part.start) + len(part.end)
			resp.Rows = append(resp.Rows, kv.KeyValue{Key: part.start, Value: part.end})
		}
		resp.Timestamp = max(resp.Timestamp, part.ts)
	}
	resp.More = resp.ResumeKey != nil
	n.done(resp)
}
