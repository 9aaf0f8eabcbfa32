package activity

import (
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/histogram"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

const (
	// maxIntervals covers an hour.
	maxIntervals = int(time.Hour / tickEvery)

	// FirstBucket is the upper bound of the first bucket of a request latency histogram.
	FirstBucket = 50 * time.Microsecond
	// Buckets is the number of bounded buckets (up to 6.5 s).
	Buckets = 18
)

// Operation counts the requests of one kind. It is safe for concurrent use.
type Operation struct {
	name   string
	write  bool
	errors atomic.Uint64
	times  *histogram.Histogram

	// The totals at the last tick; guarded by rates.mu.
	lastErrors uint64
	last       latency
}

// Operation returns the counters with the given name, which must be one of a fixed set.
func (r *Recorder) Operation(name string, write bool) *Operation {
	r.rates.mu.Lock()
	defer r.rates.mu.Unlock()
	for _, o := range r.rates.operations {
		if o.name == name {
			return o
		}
	}
	o := &Operation{name: name, write: write, times: histogram.New(FirstBucket, Buckets)}
	r.rates.operations = append(r.rates.operations, o)
	return o
}

// Count counts a client's completed request. c may be nil.
func (o *Operation) Count(c *Client, took time.Duration, failed bool) {
	o.times.Add(took)
	if failed {
		o.errors.Add(1)
		if c != nil {
			c.errors.Add(1)
		}
	}
}

// Times returns the latencies since the node started.
func (o *Operation) Times() histogram.Reading { return o.times.Read() }

// Totals returns the number of all requests since the node started, and the sum of their latencies.
func (r *Recorder) Totals() (count uint64, sum time.Duration) {
	r.rates.mu.Lock()
	defer r.rates.mu.Unlock()
	for _, o := range r.rates.operations {
		times := o.Times()
		count, sum = count+times.Count, sum+times.Sum
	}
	return count, sum
}

// latency is a compact histogram. Totals wrap around, which keeps their differences correct.
type latency struct {
	sum         time.Duration
	firstMicros uint32
	counts      [Buckets + 1]uint32
}

func latencyOf(r histogram.Reading) latency {
	l := latency{sum: r.Sum}
	if r.Count == 0 {
		return l
	}
	bounds := slices.Sorted(maps.Keys(r.Buckets))
	bounds = bounds[:min(len(bounds), Buckets)]
	l.firstMicros = uint32(math.Round(bounds[0] * 1e6))
	below := uint64(0)
	for i, bound := range bounds {
		l.counts[i], below = uint32(r.Buckets[bound]-below), r.Buckets[bound]
	}
	l.counts[len(bounds)] = uint32(r.Count - below)
	return l
}

func (l latency) minus(earlier *latency) latency {
	l.sum -= earlier.sum
	for i := range l.counts {
		l.counts[i] -= earlier.counts[i]
	}
	return l
}

func (l *latency) empty() bool { return l.counts == [len(l.counts)]uint32{} }

func (l *latency) addTo(sum *activitypb.Latency) {
	var counts [len(l.counts)]uint64
	used := 0
	for i, n := range l.counts {
		if counts[i] = uint64(n); n > 0 {
			used = i + 1
		}
	}
	sum.Add(&activitypb.Latency{
		FirstBoundMicros: l.firstMicros, Counts: counts[:used],
		SumMicros: uint64(l.sum.Microseconds()),
	})
}

// totals holds a node's counters at one time, or the difference between two such readings.
type totals struct {
	at, cpu           time.Duration
	bytesIn, bytesOut uint64
	fsyncs            latency
	resources         Resources // already of one interval
}

// interval holds what was counted between two ticks.
type interval struct {
	totals
	middle     int64             // in Unix milliseconds
	operations []operationCounts // only those that occurred
}

type operationCounts struct {
	of      *Operation
	errors  uint64
	latency latency
}

// rates holds the last maxIntervals intervals.
type rates struct {
	mu         sync.Mutex
	operations []*Operation
	last       *totals     // nil before the first tick
	intervals  []*interval // oldest first; each is immutable
}

func (r *rates) tick(t totals, wall int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	last := r.last
	if r.last = &t; last == nil {
		return
	}
	next := &interval{totals: totals{
		at: t.at - last.at, cpu: t.cpu - last.cpu, fsyncs: t.fsyncs.minus(&last.fsyncs),
		bytesIn: t.bytesIn - last.bytesIn, bytesOut: t.bytesOut - last.bytesOut,
		resources: t.resources,
	}}
	next.middle = wall - next.at.Milliseconds()/2
	for _, o := range r.operations {
		errors := o.errors.Load() // first, so that each error's request is counted too
		times := latencyOf(o.Times())
		if added := times.minus(&o.last); !added.empty() {
			counts := operationCounts{o, errors - o.lastErrors, added}
			next.operations = append(next.operations, counts)
			o.last, o.lastErrors = times, errors
		}
	}
	next.operations = slices.Clone(next.operations) // without spare capacity
	if len(r.intervals) == maxIntervals {
		r.intervals = slices.Delete(r.intervals, 0, 1)
	}
	r.intervals = append(r.intervals, next)
}

// since returns the intervals after a time, merged into steps. Both are in milliseconds.
func (r *rates) since(after, step int64) (list []*activitypb.Interval) {
	r.mu.Lock()
	all := slices.Clone(r.intervals)
	r.mu.Unlock()
	for _, in := range all {
		if in.middle <= after {
			continue
		}
		// If the wall clock was set back, intervals join the newest step, which keeps the order.
		start := in.middle - in.middle%step
		if len(list) == 0 || start > list[len(list)-1].StartUnixMillis {
			list = append(list,
				&activitypb.Interval{StartUnixMillis: start, Fsync: &activitypb.Latency{}})
		}
		in.addTo(list[len(list)-1])
	}
	return list
}

func (in *interval) addTo(sum *activitypb.Interval) {
	sum.Millis += uint32(max(in.at.Milliseconds(), 1))
	sum.CpuMicros += uint64(max(in.cpu.Microseconds(), 0))
	denied := &in.resources.Denied
	sum.CpuWaitMicros += uint64(denied.Waited.Microseconds())
	sum.CpuSlices += denied.Slices
	sum.CpuThrottledMicros += uint64(denied.Throttled.Microseconds())
	sum.CpuStolenMicros += uint64(denied.Stolen.Microseconds())
	sum.MemoryBytes, sum.CompactionDebtBytes = in.resources.Memory, in.resources.CompactionDebt
	sum.BytesIn += in.bytesIn
	sum.BytesOut += in.bytesOut
	in.fsyncs.addTo(sum.Fsync)
	for i := range in.operations {
		counted := &in.operations[i]
		at := slices.IndexFunc(sum.Operations, func(o *activitypb.Operation) bool {
			return o.Name == counted.of.name
		})
		if at < 0 {
			at = len(sum.Operations)
			sum.Operations = append(sum.Operations, &activitypb.Operation{
				Name: counted.of.name, Write: counted.of.write, Latency: &activitypb.Latency{},
			})
		}
		o := sum.Operations[at]
		counted.latency.addTo(o.Latency)
		o.Count = o.Latency.Count()
		o.Errors += counted.errors
	}
}
