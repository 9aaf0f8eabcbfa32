package ranges

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxNodeReadBytes limits the values in the response to a kv.VerbNodeRead request.
const maxNodeReadBytes = 1 << 20

// nodeReadStep limits the memory that it reserves ahead of its values.
const nodeReadStep = 16 << 10

// nodeRead is a kv.VerbNodeRead request in progress. It consists of an ordinary get for each key
// that it reads, and a refresh for each range in which it checks any, so it needs no safety
// argument of its own.
type nodeRead struct {
	req  *kv.Request
	done func(*kv.Response)
	resp kv.Response  // each get and refresh writes only its own elements
	left atomic.Int32 // unfinished gets and refreshes, plus one until all are submitted

	mu       sync.Mutex
	reserved int // the part of the response's DataBytes that is known so far
	granted  int // the DataBytes for which there is memory
}

// nodeGet is one get of a nodeRead.
type nodeGet struct {
	kv.Request
	of       *nodeRead
	reserved int
}

// nodeScratch has empty, zeroed slices for the gets of one nodeRead. Allocating them would take a
// fifth of its time.
type nodeScratch struct {
	gets  []nodeGet
	reads []read
}

var nodeScratches = sync.Pool{New: func() any { return new(nodeScratch) }}

// nodeGetBytes is the memory that a get needs while it runs.
const nodeGetBytes = int(unsafe.Sizeof(nodeGet{}) + unsafe.Sizeof(read{}))

// nodeCheck is one refresh of a nodeRead, with the positions of its checks in the request.
type nodeCheck struct {
	req       *kv.Request
	positions []int
}

func checkNodeRead(_ *Table, req *kv.Request) *kv.Response {
	switch {
	case len(req.Checks) == 0 || req.Timestamp == 0:
		return invalid("a read of many keys requires keys and a timestamp")
	case len(req.Checks) > kv.MaxNodeReadChecks:
		return tooLarge(fmt.Sprintf("the read has %d keys and spans, the limit is %d",
			len(req.Checks), kv.MaxNodeReadChecks))
	}
	for _, c := range req.Checks {
		if resp := validateCheck(c); resp != nil {
			return resp
		}
	}
	return nil
}

func (t *Table) submitNodeRead(req *kv.Request, done func(*kv.Response)) {
	n := &nodeRead{req: req, done: done}
	n.resp.ID, n.resp.Value = req.ID, make([]byte, len(req.Checks))
	if req.Flags&kv.FlagKeysOnly == 0 {
		n.resp.Rows = make([]kv.KeyValue, len(req.Checks))
	}
	n.reserved = n.resp.DataBytes()
	if refusal := n.reserveMemory(n.reserved); refusal != nil {
		refusal.ID = req.ID
		done(refusal)
		return
	}
	n.left.Store(1)
	n.submitChecks(t)
	if n.resp.Rows != nil {
		n.submitGets(t)
	}
	n.finishOne()
}

func (n *nodeRead) finishOne() {
	if n.left.Add(-1) == 0 {
		n.done(&n.resp)
	}
}

// reserveMemory reserves the memory for the gets, and for a response of some size.
func (n *nodeRead) reserveMemory(size int) *kv.Response {
	if n.req.Memory == nil {
		return nil
	}
	return n.req.Memory.Reserve(size + len(n.resp.Rows)*nodeGetBytes)
}

// Reserve implements kv.Reserver. A get that it refuses stays unserved.
func (g *nodeGet) Reserve(size int) *kv.Response {
	if size <= g.reserved {
		return nil
	}
	n := g.of
	n.mu.Lock()
	defer n.mu.Unlock()
	total := n.reserved + size - g.reserved
	limit := min(cmp.Or(n.req.ResponseLimit, maxNodeReadBytes), maxNodeReadBytes)
	if total > int(limit) {
		return overloaded()
	}
	if total > n.granted { // the node's budget is too costly to consult for each key
		ahead := min(2*total, total+nodeReadStep, int(limit))
		if n.reserveMemory(ahead) != nil {
			return overloaded()
		}
		n.granted = ahead
	}
	n.reserved, g.reserved = total, size
	return nil
}

func (n *nodeRead) submitGets(t *Table) {
	req, scratch := n.req, nodeScratches.Get().(*nodeScratch)
	gets := slices.Grow(scratch.gets, len(req.Checks))[:len(req.Checks)]
	b := &leaseReads{table: t, list: slices.Grow(scratch.reads, len(gets))}
	done := n.gotKey
	var asleep map[*dormant.Entry]bool
	for i, c := range req.Checks {
		if len(c.End) > 0 {
			continue
		}
		g := &gets[i]
		g.of, g.Memory = n, g
		g.ID, g.Verb, g.Key, g.Flags = uint64(i), kv.VerbGet, c.Key, req.Flags&kv.FlagIgnoreExpiry
		g.Timestamp, g.Since, g.Ticket, g.Epoch = req.Timestamp, req.Since, req.Ticket, req.Epoch
		n.left.Add(1)
		r, e := t.peek(c.Key, false)
		switch {
		case e == nil && r != nil:
			r = r.accept(&g.Request, done)
		case asleep[e] && t.readDormant(e, &g.Request, done):
			r = nil // only the first key counts towards waking the range
		default:
			if r = t.route(&g.Request, done); e != nil {
				if asleep == nil {
					asleep = map[*dormant.Entry]bool{}
				}
				asleep[e] = true
			}
		}
		if r != nil {
			b.list = append(b.list, read{r: r, req: &g.Request, done: done})
		}
	}
	if len(b.list) > 0 {
		b.begin()
	}
	// A get that was not answered on this goroutine may still be in use, and so may a paused batch.
	for i := range gets {
		if i >= len(b.list) || !b.list[i].inline || t.cfg.Pause != nil {
			return
		}
	}
	clear(gets)
	clear(b.list)
	scratch.gets, scratch.reads = gets[:0], b.list[:0]
	nodeScratches.Put(scratch)
}

func (n *nodeRead) gotKey(resp *kv.Response) {
	if resp.Code == kv.CodeOK || resp.Code == kv.CodeNotFound {
		n.served(int(resp.ID), resp.Quiet)
	}
	if resp.Code == kv.CodeOK {
		n.resp.Value[resp.ID] |= kv.ReadFound
		n.resp.Rows[resp.ID] =
			kv.KeyValue{Value: resp.Value, Version: resp.Timestamp, Expiry: resp.Expiry}
	}
	n.finishOne()
}

func (n *nodeRead) served(i int, quiet bool) {
	if n.resp.Value[i] = kv.ReadServed; quiet {
		n.resp.Value[i] |= kv.ReadQuiet
	}
}

func (n *nodeRead) submitChecks(t *Table) {
	type holder struct {
		r *Replica
		e *dormant.Entry
	}
	var list []*nodeCheck
	byRange := map[holder]*nodeCheck{}
	for i, c := range n.req.Checks {
		if len(c.End) == 0 && n.resp.Rows != nil {
			continue
		}
		r, e := t.peek(c.Key, false)
		check := byRange[holder{r, e}]
		switch {
		case r == nil && e == nil:
			continue
		case check == nil:
			check = &nodeCheck{req: checkOf(n.req, c)}
			byRange[holder{r, e}], list = check, append(list, check)
		default:
			check.req.Checks = append(check.req.Checks, c)
		}
		check.positions = append(check.positions, i)
	}
	for _, check := range list {
		n.left.Add(1)
		t.Submit(check.req, func(resp *kv.Response) { n.checked(check.positions, resp) })
	}
}

func (n *nodeRead) checked(positions []int, resp *kv.Response) {
	switch resp.Code {
	case kv.CodeOK:
		positions = positions[:1+resp.ChecksRefreshed()]
	case kv.CodeConflict, kv.CodeLocked:
	default:
		positions = nil
	}
	for _, i := range positions {
		n.served(i, resp.Quiet)
	}
	n.finishOne()
}
