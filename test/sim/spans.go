package sim

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	flotilla "github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// spans is a span of many small ranges, which keep splitting and merging. One client writes all of
// its keys in a transaction, and then deletes them from the front, often with too little time.
// Every snapshot must therefore hold a suffix of the keys. A scan that skips or repeats a range
// shows something else, and so does a range deletion that leaves a hole.
type spans struct {
	sim  *Sim
	rand *rand.Rand
	envs []*txnEnv
	open int

	first int  // the first key that exists, or -1 if the writer does not know
	doubt bool // a transaction had an unknown outcome, so it may write the keys at any time
}

const (
	spanKeys    = 48
	spanSplits  = 16 // in addition to Options.MaxSplits
	spanTimeout = 5 * time.Second
)

func spanKey(n int) []byte { return userKey("v/%02d", n) }

// withSpans adds the workload of spans to a run.
func withSpans(o Options) Options {
	o.Spans, o.MaxSplits = true, o.MaxSplits+spanSplits
	return o
}

func (s *Sim) beginSpans() {
	if !s.options.Spans {
		return
	}
	p := &spans{sim: s, rand: stream(s.options.Seed, concernSpans), first: spanKeys}
	s.spans = p
	p.spawn(p.fill, p.deleteFront, p.readExactly)
	p.spawn(p.read, p.split)
	p.spawn(p.read, p.read, p.split, p.merge)
}

// spawn starts a client that takes random steps.
func (p *spans) spawn(steps ...func(context.Context, *txnEnv)) {
	c := newClient(p.sim, len(p.sim.clients))
	p.sim.clients = append(p.sim.clients, c)
	e := newTxnEnv(c, p.rand)
	p.envs = append(p.envs, e)
	p.open++
	e.spawn(func() {
		defer func() { p.open-- }()
		for !p.sim.quiet && !c.dead {
			ctx, cancel := e.WithTimeout(context.Background(), spanTimeout)
			if e.Sleep(ctx, between(p.rand, 0, 400*time.Millisecond)) == nil {
				steps[p.rand.IntN(len(steps))](ctx, e)
			}
			cancel()
		}
	})
}

func (p *spans) split(context.Context, *txnEnv) { p.sim.splitAt(spanKey(p.rand.IntN(spanKeys))) }

func (p *spans) merge(context.Context, *txnEnv) {
	list, key := p.sim.checker.tiles.list, spanKey(p.rand.IntN(spanKeys))
	for i := 1; i+1 < len(list); i++ {
		if list[i].Holds(key) && chance(p.rand, 0.3) {
			p.sim.mergePair(list[i], list[i+1])
		}
	}
}

// fill writes all keys. A few values exceed the smallest share of a scan's window.
func (p *spans) fill(ctx context.Context, e *txnEnv) {
	err := e.runner.Txn(ctx, func(tx *flotilla.Tx) error {
		for n := range spanKeys {
			size := 10
			if chance(p.rand, 0.05) {
				size = p.rand.IntN(2500)
			}
			tx.Put(spanKey(n)[1:], make([]byte, size))
		}
		return nil
	})
	if p.doubt = p.doubt || errors.Is(err, flotilla.ErrUnknownOutcome); p.doubt {
		p.first = -1
	} else if err == nil {
		p.first = 0
	}
}

func (p *spans) deleteFront(ctx context.Context, e *txnEnv) {
	if chance(p.rand, 0.4) {
		var cancel context.CancelFunc
		ctx, cancel = e.WithTimeout(ctx, between(p.rand, 1, 60)*time.Millisecond)
		defer cancel()
	}
	end, commits := 1+p.rand.IntN(spanKeys), e.c.locksSent
	r, _ := e.Do(ctx, &kv.Request{Verb: kv.VerbDeleteRange, Key: spanKey(0), End: spanKey(end)})
	if e.c.locksSent > commits {
		p.sim.count("span_deletions_in_batches")
	}
	switch {
	case r.Code == kv.CodeUnknownOutcome:
		p.first = -1
		p.sim.count("span_deletions_interrupted")
	case r.Code == kv.CodeOK && p.first >= 0:
		if want := max(end-p.first, 0); int(r.Count) != want {
			p.sim.fail("a deletion of %d keys of a span counted %d", want, r.Count)
		}
		p.first = max(p.first, end)
	}
}

func (p *spans) read(ctx context.Context, e *txnEnv) { p.scan(ctx, e) }

// readExactly is a read of the writer, which often knows where the keys must begin.
func (p *spans) readExactly(ctx context.Context, e *txnEnv) {
	if first, ok := p.scan(ctx, e); ok && p.first >= 0 && first != p.first {
		p.sim.fail("a scan of a span began at key %d, want %d", first, p.first)
	}
}

// scan reads the span with a random direction, window and size of pages. It checks the keys, and
// returns the number of the lowest.
func (p *spans) scan(ctx context.Context, e *txnEnv) (first int, ok bool) {
	r := kv.Request{Verb: kv.VerbScan, Key: spanKey(0), End: spanKey(spanKeys)}
	reverse, counter := chance(p.rand, 0.5), "span_scans"
	if reverse {
		r.Flags, counter = kv.FlagReverse, "span_scans_in_reverse"
	}
	if chance(p.rand, 0.5) {
		r.Ahead.Ranges = uint8(p.rand.IntN(256))
	}
	if chance(p.rand, 0.3) {
		r.SetPageBytes(1 + p.rand.IntN(200))
	}
	var keys [][]byte
	for more := true; more; {
		// The first page has no limit, which would be that of the whole scan.
		if r.Limit = 0; r.Timestamp != 0 && chance(p.rand, 0.3) {
			r.Limit = uint32(1 + p.rand.IntN(20))
		}
		page, _ := e.Do(ctx, &r)
		if page.Code != kv.CodeOK {
			return 0, false
		}
		for _, row := range page.Rows {
			keys = append(keys, row.Key)
		}
		if r.Ahead.Ranges > 0 {
			p.sim.count("span_pages_read_ahead")
		}
		if more, r.Timestamp, r.Ahead = page.More, page.Timestamp, page.Ahead; reverse {
			r.End = page.ResumeKey
		} else {
			r.Key = page.ResumeKey
		}
		if chance(p.rand, 0.1) {
			r.Flags |= kv.FlagAnyCopy
		}
	}
	if reverse {
		slices.Reverse(keys)
	}
	first = spanKeys - len(keys)
	for i, key := range keys {
		if !bytes.Equal(key, spanKey(first+i)) {
			p.sim.fail("a scan at %d returned no suffix of its span: %q", r.Timestamp, keys)
			break
		}
	}
	p.sim.count(counter)
	return first, true
}
