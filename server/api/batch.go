package api

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/membudget"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// A batch shares only the transport and the authentication. Each of its calls is a call like any
// other, with its own goroutine, deadline, checks and metrics, so it cannot delay or fail the rest.
// The embedded client puts their requests into common frames.
//
// Each call also takes over its part of the batch's memory. A batch that held memory while its
// calls waited for more would break the argument for progress in package membudget. Results wait
// for the client as memory, not as calls, so one that does not read is evicted when others need
// that.

const (
	maxBatchCalls = 1024
	// maxJoinedBytes limits a message with several results.
	maxJoinedBytes = 256 << 10
	// batchLinger is how long a result waits for those of other calls. A message costs a client as
	// much as dozens of results.
	batchLinger = time.Millisecond
	// receiptDelay is when a batch without a result sends an empty message. Its client can then
	// tell slow calls from a slow upload.
	receiptDelay = 50 * time.Millisecond
)

// errOversized ends a read that exceeds BatchCall.max_read_bytes.
var errOversized = errors.New("the read exceeds max_read_bytes")

func errTooManyCalls(n int) error {
	return tooLargef("the batch has %d calls, the limit is %d: split it", n, maxBatchCalls)
}

// batchResults collects the results of a batch until they are sent.
type batchResults struct {
	// small holds the results that their calls' claims would not count as large.
	small *membudget.Claim

	mu      sync.Mutex
	ready   []batchResult
	running int
	// wake is signaled when the first result is ready, and when the last call has finished.
	wake chan struct{}
}

type batchResult struct {
	data    []byte           // an encoded BatchResponse
	claim   *membudget.Claim // holds data; nil if batchResults.small does
	demoted bool
}

// oneWake is the capacity of batchResults.wake, so that signaling never blocks.
const oneWake = 1

// batch runs the calls, and sends their results. It never returns a response.
func (c *call) batch(r *apipb.BatchRequest) (*apipb.BatchResponse, error) {
	if len(r.Calls) > maxBatchCalls {
		return nil, errTooManyCalls(len(r.Calls))
	}
	if len(r.Calls) == 0 {
		return nil, c.send(&apipb.BatchResponse{})
	}
	var extra sync.WaitGroup
	defer extra.Wait()
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	results := &batchResults{
		small:   c.conn.memory.BatchClaim(membudget.Reply),
		running: len(r.Calls), wake: make(chan struct{}, oneWake),
	}
	defer results.small.Release()
	for i, request := range r.Calls {
		r.Calls[i] = nil // the request's memory is released with its call
		part, err := c.admitPart(ctx, request)
		if err = cmp.Or(c.malformed[i], err); err != nil {
			data := part.encodeResult(c.stream, &apipb.BatchResult{Index: uint32(i)}, err)
			results.small.Add(len(data)) // waiting would block the sender too
			part.release()
			results.add(batchResult{data: data})
			continue
		}
		run := func() { results.finish(ctx, part, part.runPart(c.stream, i, request)) }
		if !c.s.batchWorkers.TryExecute(run) {
			extra.Go(run)
		}
	}
	c.claim.Set(0)
	c.claim.EndExecution()
	var err error
	select {
	case <-results.wake:
		results.signal()
	case <-time.After(receiptDelay):
		err = c.send(&apipb.BatchResponse{})
	}
	for last := false; !last; {
		var ready []batchResult
		ready, last = results.take()
		if err = results.send(c, ready, last, err); err != nil {
			cancel()
		}
	}
	return nil, err
}

// admitPart is Server.begin for one call of a batch.
func (c *call) admitPart(ctx context.Context, r *apipb.BatchCall) (*call, error) {
	m := c.m
	switch r.Request.(type) {
	case *apipb.BatchCall_Read:
		m = c.s.method("read")
	case *apipb.BatchCall_Commit:
		m = c.s.method("commit")
	}
	part, err := c.s.admit(ctx, m, c.from)
	part.caller, part.foreign, part.timeout = c.caller, c.foreign, c.timeout
	if own := durationOf(uint64(r.TimeoutMs)); own != 0 {
		part.limitTimeout(min(own, cmp.Or(c.timeout, own)))
	}
	read, commit := r.GetRead(), r.GetCommit()
	if read != nil && !read.KeysOnly {
		part.maxReadBytes = int(r.MaxReadBytes)
	}
	elements := len(read.GetKeys()) + len(read.GetSpans()) + len(commit.GetReadKeys()) +
		len(commit.GetReadSpans()) + len(commit.GetConditions()) + len(commit.GetWrites())
	if size := proto.Size(r) + elements*membudget.ElementBytes; size > membudget.Small {
		part.claim.Inherit(c.claim, size)
		part.needsTurn = true
	}
	return part, err
}

// runPart runs one call of a batch, and returns its encoded result.
func (c *call) runPart(out transport, index int, r *apipb.BatchCall) []byte {
	result, batchCtx := &apipb.BatchResult{Index: uint32(index)}, c.ctx
	err := c.fillResult(r, result)
	if err == nil && c.claim.BeginEncoding(batchCtx) != nil {
		// Nobody reads this. A write may have been applied.
		err = errorf(apipb.Code_OUTCOME_UNKNOWN, "the batch has ended")
	}
	return c.encodeResult(out, result, err)
}

// encodeResult concludes a call of a batch. It encodes the result, or else err.
func (c *call) encodeResult(out transport, result *apipb.BatchResult, err error) (data []byte) {
	response := &apipb.BatchResponse{Results: []*apipb.BatchResult{result}}
	if err == nil {
		data, err = out.encode(response)
	}
	if e := c.conclude(err); e != nil {
		result.Result = &apipb.BatchResult_Error{Error: e}
		data, _ = out.encode(response) // errorf has made the message valid UTF-8
	}
	return data
}

func (c *call) fillResult(r *apipb.BatchCall, result *apipb.BatchResult) error {
	read, commit := r.GetRead(), r.GetCommit()
	if read == nil && commit == nil {
		return invalidf("call %d needs one of read and commit", result.Index)
	}
	if err := c.awaitTurn(); err != nil {
		return err
	}
	if commit != nil {
		done, err := c.commit(commit)
		result.Result = &apipb.BatchResult_Commit{Commit: done}
		return err
	}
	got, err := c.read(read)
	size := 0
	for _, row := range got.GetRows() {
		size += len(row.Key) + len(row.Value)
	}
	if c.env.oversized || c.maxReadBytes > 0 && size > c.maxReadBytes {
		result.Result = &apipb.BatchResult_Oversized{Oversized: true}
		return nil
	}
	result.Result = &apipb.BatchResult_Read{Read: got}
	return err
}

// awaitTurn does for a large call of a batch what the transport does for a call of its own.
func (c *call) awaitTurn() error {
	if !c.needsTurn {
		return nil
	}
	ctx, cancel := context.WithTimeout(c.ctx, cmp.Or(c.timeout, defaultTimeout))
	defer cancel()
	began := time.Now()
	err := c.claim.BeginExecution(ctx)
	if c.timeout != 0 {
		c.limitTimeout(c.timeout - time.Since(began))
	}
	return err
}

// finish releases a call, and queues its result.
func (b *batchResults) finish(ctx context.Context, c *call, data []byte) {
	r := batchResult{data: data, demoted: c.demoted}
	if len(data) > membudget.Small {
		c.claim.Set(len(data))
		c.claim.EndExecution()
		r.claim, c.claim = c.claim, nil
	} else {
		c.claim.Release()
		if b.small.Wait(ctx, len(data)) != nil { // the batch has ended
			b.small.Add(len(data))
		}
	}
	c.release()
	b.add(r)
}

func (b *batchResults) add(r batchResult) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ready, b.running = append(b.ready, r), b.running-1
	if len(b.ready) == 1 || b.running == 0 {
		b.signal()
	}
}

func (b *batchResults) signal() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// take waits for results, and reports whether they are the last.
func (b *batchResults) take() (ready []batchResult, last bool) {
	<-b.wake
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.running > 0 {
		b.mu.Unlock()
		select {
		case <-b.wake:
		case <-time.After(batchLinger):
		}
		b.mu.Lock()
	}
	ready, b.ready = b.ready, nil
	return ready, b.running == 0
}

// send sends results of the batch c, the smallest first, and releases them. After an earlier error
// it only releases them.
func (b *batchResults) send(c *call, ready []batchResult, last bool, err error) error {
	slices.SortFunc(ready, func(a, b batchResult) int { return len(a.data) - len(b.data) })
	for len(ready) > 0 {
		n, size := 1, len(ready[0].data)
		for ; n < len(ready) && size+len(ready[n].data) <= maxJoinedBytes; n++ {
			size += len(ready[n].data)
		}
		data := slices.Grow(ready[0].data, size-len(ready[0].data))
		for i, r := range ready[:n] {
			if c.demoted = c.demoted || r.demoted; i > 0 {
				data = c.stream.join(data, r.data)
			}
		}
		if err == nil {
			err = c.stream.transmit(data, last && n == len(ready))
		}
		for _, r := range ready[:n] {
			if r.claim != nil {
				size -= len(r.data)
				r.claim.Release()
			}
		}
		b.small.Add(-size)
		clear(ready[:n])
		ready = ready[n:]
	}
	return err
}
