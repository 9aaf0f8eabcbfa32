// Package driver runs the placement driver inside a node, and routes calls to the node on which it
// is active.
//
// placement.Driver is a state machine that is not safe for concurrent use. Every node has a Runner,
// whose goroutine owns the driver and activates it while the node leads the system range. A Router
// finds that node. A mutex would not do in place of the goroutine, because the driver's key-value
// calls call back into it.
package driver

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// maxQueued limits the queries in the mailbox. Further queries fail with errBusy, and their
	// callers retry.
	maxQueued = 1024
	// maxReports is a separate limit for reports, so that no number of queries can make a node seem
	// dead. Each node has one report in flight.
	maxReports = 16384
	// While at least busyQueries are waiting, or a new driver is collecting reports, a client's
	// lookup gets only busyLookupRanges. It needs just the first, and 64 take several times as
	// long.
	busyQueries      = 64
	busyLookupRanges = 4
	// prefetchedRanges is the limit of such a lookup. A watch asks for more, and needs them all.
	prefetchedRanges = 64
	tickInterval     = 250 * time.Millisecond
)

// oneReply is the capacity of a channel for a single reply, so that the sender never blocks.
const oneReply = 1

var errBusy = errors.New("the placement driver is busy: try again")

// ErrNotDriver means that the placement driver is not active on this node.
var ErrNotDriver = errors.New("the placement driver is not active on this node")

// Runner owns the only goroutine that calls placement.Driver. Other goroutines post functions to
// its mailbox. Responses to the driver's key-value calls are posted too, so the driver is never
// called concurrently or reentrantly.
type Runner struct {
	driver *placement.Driver
	leads  func() bool // reports whether this node leads the system range
	now    func() time.Duration
	wake   signal.Signal
	busy   bool // the mail that is being handled has at least busyQueries

	mu               sync.Mutex
	mailbox          []func()
	queries, reports int // in the mailbox
}

// Config configures a Runner.
type Config struct {
	Placement placement.Config     // NewRunner sets its KV and Later
	Leads     func() bool          // reports whether this node leads the system range
	Now       func() time.Duration // monotonic clock

	// Submit, Clock and WriterID give the driver access to the system range. WriterID must be
	// unique to this incarnation of the node.
	Submit   func(*kv.Request, func(*kv.Response))
	Clock    *hlc.Hybrid
	WriterID uint64
}

// NewRunner returns a runner with a new, inactive driver.
func NewRunner(cfg Config) *Runner {
	r := newRunner(cfg.Leads, cfg.Now)
	cfg.Placement.Later = r.post
	cfg.Placement.KV = &systemKV{
		submit: cfg.Submit, post: r.post, clock: cfg.Clock, writerID: cfg.WriterID,
	}
	r.driver = placement.NewDriver(cfg.Placement)
	return r
}

func newRunner(leads func() bool, now func() time.Duration) *Runner {
	return &Runner{leads: leads, now: now, wake: signal.New()}
}

// post queues f without blocking. It has no limit, because it carries responses to the driver's own
// calls, whose number the driver limits.
func (r *Runner) post(f func()) {
	r.mu.Lock()
	r.mailbox = append(r.mailbox, f)
	r.mu.Unlock()
	r.wake.Give()
}

// offer is like post, but for external requests. It returns false if too many of the same kind are
// already queued.
func (r *Runner) offer(report bool, f func()) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	queued, limit := &r.queries, maxQueued
	if report {
		queued, limit = &r.reports, maxReports
	}
	if *queued >= limit {
		return false
	}
	*queued++
	r.mailbox = append(r.mailbox, f)
	r.wake.Give()
	return true
}

// Run runs the driver until ctx is done.
func (r *Runner) Run(ctx context.Context) error {
	ticker := time.NewTicker(tickInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-r.wake:
		case <-ticker.C:
			now := r.now()
			r.driver.SetActive(r.leads(), now)
			r.driver.Step(now)
		}
		r.mu.Lock()
		mail := r.mailbox
		r.busy = r.queries >= busyQueries
		r.mailbox, r.queries, r.reports = nil, 0, 0
		r.mu.Unlock()
		for _, f := range mail {
			f()
		}
	}
}

// Query runs on the Runner's goroutine. It must call reply exactly once, immediately or later.
type Query[T any] func(d *placement.Driver, now time.Duration, reply func(T, error))

// Call runs query on the local driver and waits for the reply. It returns ErrNotDriver unless the
// driver is active and has loaded its registry. It skips query if ctx is done by then, because the
// caller may have retried on another node or sent a conflicting request.
func Call[T any](ctx context.Context, r *Runner, query Query[T]) (T, error) {
	return run(ctx, r, false, func(d *placement.Driver, now time.Duration, reply func(T, error)) {
		var none T
		switch {
		case ctx.Err() != nil:
			reply(none, ctx.Err())
		case !d.Active():
			reply(none, ErrNotDriver)
		default:
			query(d, now, reply)
		}
	})
}

// Deliver is like Call, but also runs query while the driver is loading or after ctx is done. It is
// used for reports, because even a late report shows that its node is alive.
func Deliver[T any](ctx context.Context, r *Runner, query Query[T]) (T, error) {
	return run(ctx, r, true, query)
}

// Report delivers a node's report to the local driver.
func (r *Runner) Report(
	ctx context.Context, in *metapb.NodeReport,
) (*metapb.NodeReportReply, error) {
	return Deliver(ctx, r, func(
		d *placement.Driver, now time.Duration, reply func(*metapb.NodeReportReply, error),
	) {
		report := in
		if ctx.Err() != nil && len(in.GetFacts())+len(in.GetMarks())+len(in.GetAllMarks()) > 0 {
			// The node sends these range reports again. A driver that has fallen behind would
			// never catch up if it handled every copy.
			report = withoutRanges(in)
		}
		reply(d.Report(now, report), nil)
	})
}

// withoutRanges returns a report as a mere heartbeat. The original may still be in use.
func withoutRanges(r *metapb.NodeReport) *metapb.NodeReport {
	heartbeat := &metapb.NodeReport{}
	r.ProtoReflect().Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		heartbeat.ProtoReflect().Set(f, v)
		return true
	})
	heartbeat.Facts, heartbeat.Full, heartbeat.Part, heartbeat.More = nil, false, 0, false
	heartbeat.Marks, heartbeat.Unmarked, heartbeat.AllMarks = nil, nil, nil
	heartbeat.WithMarks = false
	return heartbeat
}

// Lookup returns the query for a lookup.
func (r *Runner) Lookup(in *adminpb.LookupRequest) Query[*adminpb.LookupReply] {
	return func(d *placement.Driver, _ time.Duration, reply func(*adminpb.LookupReply, error)) {
		request := in
		prefetches := in.GetAcceptCached() && in.GetLimit() == prefetchedRanges
		if prefetches && (r.busy || d.Collecting()) {
			request = proto.CloneOf(in)
			request.Limit = busyLookupRanges
		}
		reply(d.Lookup(request), nil)
	}
}

func run[T any](ctx context.Context, r *Runner, report bool, query Query[T]) (T, error) {
	type answer struct {
		value T
		err   error
	}
	var none T
	answers := make(chan answer, oneReply)
	asked := r.offer(report, func() {
		reply := func(v T, err error) { answers <- answer{v, err} }
		now := r.now()
		leads := r.leads()
		r.driver.SetActive(leads, now)
		if !leads {
			reply(none, ErrNotDriver)
			return
		}
		query(r.driver, now, reply)
	})
	if !asked {
		return none, errBusy
	}
	select {
	case a := <-answers:
		return a.value, a.err
	case <-ctx.Done():
		return none, ctx.Err()
	}
}
