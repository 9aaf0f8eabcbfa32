package ranges

import (
	"bytes"
	"slices"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Limits of one response to kv.VerbNodeTimestamp.
const (
	maxNodeTimestampRanges = 8192
	maxNodeTimestampBytes  = 2 << 20
)

// nodeTimestamp is a kv.VerbNodeTimestamp request in progress. It consists of an ordinary timestamp
// request for each range that this node appears to lead, so it needs no safety argument of its own.
type nodeTimestamp struct {
	req      *kv.Request
	done     func(*kv.Response)
	requests []kv.Request
	results  []hlc.Timestamp // 0 for a request that failed
	left     atomic.Int64
	resume   []byte
}

func (t *Table) submitNodeTimestamp(req *kv.Request, done func(*kv.Response)) {
	t.cfg.Scan(func() { (&nodeTimestamp{req: req, done: done}).run(t) })
}

func (n *nodeTimestamp) run(t *Table) {
	b, size := &leaseReads{table: t}, 0
	t.mu.RLock()
	t.mu.spans.visit(n.req.Key, n.req.End, func(r *Replica) bool {
		s := r.state.Load()
		if !s.leads() {
			return true
		}
		start := slices.MaxFunc([][]byte{n.req.Key, s.desc.GetStart()}, bytes.Compare)
		end := slices.MinFunc([][]byte{n.req.End, s.desc.GetEnd()}, bytes.Compare)
		if len(b.list) == maxNodeTimestampRanges || size > maxNodeTimestampBytes {
			n.resume = start
			return false
		}
		if bytes.Compare(start, end) < 0 {
			size += len(start) + len(end)
			b.list = append(b.list, read{r: r})
			n.requests = append(n.requests,
				kv.Request{Verb: kv.VerbReadTimestamp, Key: start, End: end})
		}
		return true
	})
	t.mu.RUnlock()
	n.results = make([]hlc.Timestamp, len(b.list))
	n.left.Store(int64(len(b.list)) + 1)
	for i := range b.list {
		b.list[i].req = &n.requests[i]
		b.list[i].done = func(resp *kv.Response) {
			if resp.Code == kv.CodeOK {
				n.results[i] = resp.Timestamp
			}
			n.finishOne()
		}
	}
	if len(b.list) > 0 {
		b.begin()
	}
	n.finishOne()
}

func (n *nodeTimestamp) finishOne() {
	if n.left.Add(-1) > 0 {
		return
	}
	resp := &kv.Response{ID: n.req.ID, More: n.resume != nil, ResumeKey: n.resume}
	for i, ts := range n.results {
		switch req, last := &n.requests[i], len(resp.Rows)-1; {
		case ts == 0:
		case last >= 0 && bytes.Equal(resp.Rows[last].Value, req.Key):
			resp.Rows[last].Value = req.End
		default:
			resp.Rows = append(resp.Rows, kv.KeyValue{Key: req.Key, Value: req.End})
		}
		resp.Timestamp = max(resp.Timestamp, ts)
	}
	n.done(resp)
}
