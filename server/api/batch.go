package api

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/server/internal/pool"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// A batch shares only the transport and the authentication. Each of its calls is a call like any
// other, with its own deadline, checks and metrics, and it waits in a goroutine of its own, so it
// cannot delay or fail the rest. For the commonest calls, see batch_shared.go.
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

// batchRun runs the calls of a batch, and collects their results until they are sent.
type batchRun struct {
	ctx   context.Context // ends with the batch
	out   transport
	pool  *pool.Pool
	extra sync.WaitGroup // the goroutines that are not the pool's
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
	claim   *membudget.Claim // holds data; nil if batchRun.small does
	demoted bool
}

// oneWake is the capacity of batchRun.wake, so that signaling never blocks.
const oneWake = 1

// batch runs the calls, and sends their results. It never returns a response.
func (c *call) batch(r *apipb.BatchRequest) (*apipb.BatchResponse, error) {
	if len(r.Calls) > maxBatchCalls {
		return nil, errTooManyCalls(len(r.Calls))
	}
	if len(r.Calls) == 0 {
		return nil, c.send(&apipb.BatchResponse{})
	}
	ctx, cancel := context.WithCancel(c.ctx)
	run := &batchRun{
		ctx: ctx, out: c.stream, pool: c.s.batchWorkers,
		small:   c.conn.memory.BatchClaim(membudget.Reply),
		running: len(r.Calls), wake: make(chan struct{}, oneWake),
	}
	defer run.extra.Wait()
	defer cancel()
	defer run.small.Release()
	run.start(c, r.Calls)
	c.claim.Set(0)
	c.claim.EndExecution()
	var err error
	select {
	case <-run.wake:
		run.signal()
	case <-time.After(receiptDelay):
		err = c.send(&apipb.BatchResponse{})
	}
	for last := false; !last; {
		var ready []batchResult
		ready, last = run.take()
		if err = run.send(c, ready, last, err); err != nil {
			cancel()
		}
	}
	return nil, err
}

// start starts the calls of the batch c.
func (b *batchRun) start(c *call, requests []*apipb.BatchCall) {
	var shared []*sharedCall
	for i, request := range requests {
		requests[i] = nil // the request's memory is released with its call
		part, err := c.admitPart(b.ctx, request)
		part.locks, part.views, part.inBatchAt = c.locks, c.views, i
		if err = cmp.Or(c.malformed[i], err); err != nil {
			data := part.encodeResult(b.out, i, outcome{err: err})
			b.small.Add(len(data)) // waiting would block the sender too
			part.release()
			b.add(batchResult{data: data})
		} else if r, ok := part.shares(request); ok {
			shared = append(shared, &sharedCall{
				call: part, index: i, request: request, native: core.Call{Request: r},
			})
		} else {
			b.spawn(func() { b.conclude(part, i, part.runPart(i, request)) })
		}
	}
	if len(shared) > 0 {
		b.spawn(func() { b.runShared(shared) })
	}
}

// spawn runs f concurrently. f must belong to a call that has no result yet.
func (b *batchRun) spawn(f func()) {
	if !b.pool.TryExecute(f) {
		b.extra.Go(f)
	}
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
	part := c.s.newCall(ctx, m, c.from)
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
	return part, part.admit(true)
}

// outcome is what has become of one call of a batch.
type outcome struct {
	result *apipb.BatchResult // ignored if err is set
	err    error
}

func commitOutcome(done *apipb.CommitResponse, err error) outcome {
	return outcome{&apipb.BatchResult{Result: &apipb.BatchResult_Commit{Commit: done}}, err}
}

func oversizedOutcome() outcome {
	return outcome{&apipb.BatchResult{Result: &apipb.BatchResult_Oversized{Oversized: true}}, nil}
}

func (c *call) readOutcome(got *apipb.ReadResponse, err error) outcome {
	size := 0
	for _, row := range got.GetRows() {
		size += len(row.Key) + len(row.Value)
	}
	if c.env.oversized || c.maxReadBytes > 0 && size > c.maxReadBytes {
		return oversizedOutcome()
	}
	return outcome{&apipb.BatchResult{Result: &apipb.BatchResult_Read{Read: got}}, err}
}

// runPart runs one call of a batch.
func (c *call) runPart(index int, r *apipb.BatchCall) outcome {
	read, commit := r.GetRead(), r.GetCommit()
	if read == nil && commit == nil {
		return outcome{err: invalidf("call %d needs one of read and commit", index)}
	}
	if err := c.awaitTurn(); err != nil {
		return outcome{err: err}
	}
	if commit != nil {
		return commitOutcome(c.commit(commit))
	}
	return c.readOutcome(c.read(read))
}

// encodeResult concludes a call of a batch, and encodes its outcome.
func (c *call) encodeResult(out transport, index int, o outcome) (data []byte) {
	encode := func(result *apipb.BatchResult) ([]byte, error) {
		result.Index = uint32(index)
		return out.encode(&apipb.BatchResponse{Results: []*apipb.BatchResult{result}})
	}
	if o.err == nil {
		data, o.err = encode(o.result)
	}
	if e := c.conclude(o.err); e != nil { // errorf has made the message valid UTF-8
		data, _ = encode(&apipb.BatchResult{Result: &apipb.BatchResult_Error{Error: e}})
	}
	return data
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

// conclude releases a call, and queues its result.
func (b *batchRun) conclude(c *call, index int, o outcome) {
	if o.err == nil && c.claim.BeginEncoding(b.ctx) != nil {
		// Nobody reads this. A write may have been applied.
		o.err = errorf(apipb.Code_OUTCOME_UNKNOWN, "the batch has ended")
	}
	data := c.encodeResult(b.out, index, o)
	r := batchResult{data: data, demoted: c.demoted}
	if len(data) > membudget.Small {
		c.claim.Set(len(data))
		c.claim.EndExecution()
		r.claim, c.claim = c.claim, nil
	} else {
		c.claim.Release()
		if b.small.Wait(b.ctx, len(data)) != nil { // the batch has ended
			b.small.Add(len(data))
		}
	}
	c.release()
	b.add(r)
}

func (b *batchRun) add(r batchResult) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ready, b.running = append(b.ready, r), b.running-1
	if len(b.ready) == 1 || b.running == 0 {
		b.signal()
	}
}

func (b *batchRun) signal() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// take waits for results, and reports whether they are the last.
func (b *batchRun) take() (ready []batchResult, last bool) {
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
func (b *batchRun) send(c *call, ready []batchResult, last bool, err error) error {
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
