package loadtest

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// The watch workload writes records while watchers follow them. Each value starts with a header
// that holds the run ID, the write's number and its intended start, so a watcher can identify a
// change and compute its latency (see watchlog.go).

const (
	// markBytes is the size of the header: three 8-byte fields.
	markBytes = 24
	// beginTimeout limits the time for all watches to start.
	beginTimeout = 2 * time.Minute
	// warmupStart is stored in the header in place of the intended start for writes during the
	// warm-up.
	warmupStart = -1
)

// Watchable is a Store whose changes can be watched.
type Watchable interface {
	Store
	// PutVersion writes a key and returns its new version.
	PutVersion(ctx context.Context, key, value []byte) (client.Version, error)
	// Watch yields the changes in [start, end), like client.Client.Watch. A given watcher always
	// uses the same connection.
	Watch(ctx context.Context, watcher int, start, end []byte) iter.Seq2[client.Batch, error]
}

// WatchConfig describes the watchers of a run.
type WatchConfig struct {
	Watchers    int  // number of watchers; 0 measures only the writes
	Span        bool // watch all records instead of one
	Connections int  // shared by all watchers
	// CompactEvery is the interval between compactions in the node-leases workload; 0 for none.
	CompactEvery time.Duration
}

// WatchResult summarizes what the watchers received. Delivery latency and the longest gap at any
// one watcher are reported under the "event" operation.
type WatchResult struct {
	Watchers    int  `json:"watchers"`
	Span        bool `json:"span"`
	Connections int  `json:"connections"`
	// Compactions counts the compactions of the node-leases workload.
	Compactions int `json:"compactions,omitempty"`
	// BeginMillis is the time until all watches had started.
	BeginMillis float64 `json:"begin_ms"`
	// Expected is the number of events that should have arrived, summed over all watchers.
	// Delivered counts those that arrived exactly once and in order.
	Expected  int64 `json:"expected"`
	Delivered int64 `json:"delivered"`
	// ServerMicros is the servers' CPU time per delivered event, including its share of the write,
	// or nil if it is unknown.
	ServerMicros *float64 `json:"server_us_per_event,omitempty"`
	// Memory is the total over all servers, or nil if it is unknown.
	Memory *WatchMemory `json:"server_memory,omitempty"`
	Wrong  string       `json:"wrong,omitempty"` // the violation, if any
}

// WatchMemory is the resident memory of the servers, in bytes.
type WatchMemory struct {
	Before   int64 `json:"before"`   // before the watches started
	Watching int64 `json:"watching"` // with all watches, before any write
	End      int64 `json:"end"`
}

// watchers holds the watchers of a run.
type watchers struct {
	run        *run
	store      Watchable
	name       uint64 // run ID in the value headers
	start, end []byte // the watched span
	log        watchLog
	events     atomic.Int64 // received, including the warm-up
	group      sync.WaitGroup
	result     WatchResult

	ctx  context.Context
	fail context.CancelCauseFunc
}

// watcher holds the state of one watcher. Its goroutine owns all fields except position.
type watcher struct {
	*position
	last time.Duration // arrival of the latest change
	to   *recorder
}

// openWatchers starts the watches. The run must use the returned context, which is cancelled when a
// watcher fails.
func (r *run) openWatchers(ctx context.Context) (context.Context, error) {
	store, ok := r.store.(Watchable)
	if !ok {
		return nil, errors.New("the store does not support watches")
	}
	c := &r.config
	c.Watch.Span = c.Watch.Span || c.Workload.Name == NodeLeasesWorkload
	w := &watchers{run: r, store: store, name: rand.Uint64(), result: WatchResult{
		Watchers: c.Watch.Watchers, Span: c.Watch.Span, Connections: c.Watch.Connections,
	}}
	if c.Watch.Span {
		w.start, w.end = []byte(c.KeyPrefix), []byte(c.KeyPrefix+"g") // sorts after all hex digits
	} else {
		c.Records = 1
		w.start = c.keys().append(nil, 0)
		w.end = append(w.start[:len(w.start):len(w.start)], 0)
	}
	if c.Workload.Name == NodeLeasesWorkload {
		var err error
		if w.store, err = openNodeLeases(ctx, r.store.(*Etcd), w.start, w.end); err != nil {
			return nil, err
		}
	}
	// Watchers outlive a stopped run, so that they receive its last writes.
	w.ctx, w.fail = context.WithCancelCause(context.WithoutCancel(ctx))
	running, stop := context.WithCancel(ctx)
	context.AfterFunc(w.ctx, stop)
	r.watchers = w
	if err := w.begin(running); err != nil {
		w.fail(nil)
		w.group.Wait()
		return nil, err
	}
	if leases, ok := w.store.(*nodeLeases); ok && c.Watch.CompactEvery > 0 {
		w.group.Go(func() {
			done, err := leases.compactEvery(w.ctx, c.Watch.CompactEvery)
			if w.result.Compactions = done; err != nil {
				w.fail(err)
			}
		})
	}
	return running, nil
}

// begin starts the watchers and waits until every watch is established.
func (w *watchers) begin(ctx context.Context) error {
	memory, before := serversMemory(w.run.config.ServerPIDs)
	began := time.Now()
	joined := w.log.expect(w.result.Watchers)
	for i, p := range w.log.watchers {
		x := &watcher{
			position: p, last: w.run.config.Warmup, to: w.run.recorders[i%len(w.run.recorders)],
		}
		w.group.Go(func() {
			if err := w.follow(x); err != nil && w.ctx.Err() == nil {
				w.fail(fmt.Errorf("watcher %d: %w", i, err))
			}
		})
	}
	timer := time.NewTimer(beginTimeout)
	defer timer.Stop()
	select {
	case <-joined:
	case <-ctx.Done():
		if cause := context.Cause(w.ctx); cause != nil {
			return cause
		}
		return ctx.Err()
	case <-timer.C:
		return fmt.Errorf("only %d of %d watches started within %v; use fewer --watchers",
			w.result.Watchers-w.log.missing(), w.result.Watchers, beginTimeout)
	}
	w.result.BeginMillis = millis(time.Since(began))
	if watching, known := serversMemory(w.run.config.ServerPIDs); before && known {
		w.result.Memory = &WatchMemory{Before: memory, Watching: watching}
	}
	return nil
}

// follow watches until the watchers' context is done or an error occurs.
func (w *watchers) follow(x *watcher) error {
	for b, err := range w.store.Watch(w.ctx, x.number, w.start, w.end) {
		if err != nil {
			return err
		}
		if err := w.receive(x, b); err != nil {
			return err
		}
	}
	return nil
}

// receive records the changes in a batch.
func (w *watchers) receive(x *watcher, b client.Batch) error {
	mine := b.Events[:0]
	for _, e := range b.Events { // other runs may write the same keys
		if len(e.Value) >= markBytes && binary.BigEndian.Uint64(e.Value) == w.name {
			mine = append(mine, e)
		}
	}
	if len(mine) > 0 {
		if err := w.log.receive(x.position, mine); err != nil {
			return err
		}
		w.record(x, mine)
	}
	// This comes last, because the results are collected once all watchers have caught up.
	w.log.advance(x.position, b.Version)
	return nil
}

// record adds the latencies of events to the results.
func (w *watchers) record(x *watcher, events []client.Event) {
	w.events.Add(int64(len(events)))
	now, gap := w.run.pace.now(), &w.run.gaps.operations[Event]
	if now >= w.run.config.Warmup {
		gap.record(x.last, now)
		x.last = now
		if x.number == 0 { // the mean interval is measured at one watcher
			gap.success(now)
		}
	}
	for _, e := range events {
		intended := time.Duration(binary.BigEndian.Uint64(e.Value[16:]))
		x.to.add(outcome{
			operation: Event, latency: now - intended, warm: intended == warmupStart,
			inWindow: !w.run.pace.over(now),
		})
	}
}

// publish writes a value whose header identifies the write to the watchers.
func (w *worker) publish(ctx context.Context, o *outcome) error {
	all, intended := w.watchers, o.intended
	if o.warm {
		intended = warmupStart
	}
	number := all.log.write()
	fillValue(w.random, w.value, w.config.Compressible)
	binary.BigEndian.PutUint64(w.value, all.name)
	binary.BigEndian.PutUint64(w.value[8:], uint64(number))
	binary.BigEndian.PutUint64(w.value[16:], uint64(intended))
	version, err := all.store.PutVersion(ctx, w.key, w.value)
	if err == nil {
		all.log.acknowledge(number, version)
	}
	return err
}

// markedNumber returns the write number from a value's header.
func markedNumber(value []byte) int { return int(binary.BigEndian.Uint64(value[8:])) }

// drain waits, after the last write, until every watcher has received all acknowledged writes. It
// gives up if no event arrives within the operation timeout.
func (w *watchers) drain() {
	complete := w.log.finish()
	timer := time.NewTicker(w.run.config.Timeout)
	defer timer.Stop()
	for seen := int64(-1); seen != w.events.Load(); {
		seen = w.events.Load()
		select {
		case <-complete:
			return
		case <-w.ctx.Done():
			return
		case <-timer.C:
		}
	}
}

// close ends the watches and checks the received events. The error is either an ErrWrongData or the
// reason why a watcher ended early.
func (w *watchers) close() (*WatchResult, error) {
	r := &w.result
	if r.Memory != nil {
		var known bool
		if r.Memory.End, known = serversMemory(w.run.config.ServerPIDs); !known {
			r.Memory = nil
		}
	}
	err := context.Cause(w.ctx)
	w.fail(nil)
	w.group.Wait()
	var verdict error
	r.Expected, r.Delivered, verdict = w.log.check()
	if err == nil {
		err = verdict
	}
	if errors.Is(err, ErrWrongData) {
		r.Wrong = err.Error()
	}
	return r, err
}
