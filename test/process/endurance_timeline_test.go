package process

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
)

const (
	sampleInterval = 10 * time.Second
	// maxOutage allows one interval without a success, in which a request to the failed node times
	// out, but not two.
	maxOutage = 5 * sampleInterval / 2

	errorsMetric    = "failed requests"
	latencyMetric   = "p99 latency, ms"
	residentMetric  = "resident memory, MB"
	heapMetric      = "live heap without the block cache, MB"
	diskMetric      = "disk, MB"
	filesMetric     = "open files without tables"
	tablesMetric    = "open tables"
	goroutineMetric = "goroutines"

	// levelLength is the shortest run whose second half follows the upgrade and two GC windows. The
	// last sample may precede the end of the hour.
	levelLength = time.Hour - sampleInterval
)

// timeline records what happens during an endurance run. Times count from its start. It is safe for
// concurrent use.
type timeline struct {
	t     testing.TB
	began time.Time

	mu        sync.Mutex
	series    map[string]map[string][]point // by metric and source
	latencies map[string][]time.Duration    // since the last sample
	successes map[string]int
	failures  []failedRequests
	events    []period
}

type point struct {
	at    time.Duration
	value float64
}

// failedRequests describes requests that began at or after from, and had failed by to.
type failedRequests struct {
	workload string
	from, to time.Duration
	count    int
	reason   string
}

type period struct {
	name     string
	kind     eventKind
	from, to time.Duration
}

func newTimeline(t testing.TB) *timeline {
	return &timeline{
		t: t, began: time.Now(), series: map[string]map[string][]point{},
		latencies: map[string][]time.Duration{}, successes: map[string]int{},
	}
}

func (l *timeline) now() time.Duration { return time.Since(l.began) }

func (l *timeline) logf(format string, args ...any) {
	l.t.Helper()
	l.t.Logf("%s %8v %s", time.Now().Format(time.TimeOnly), l.now().Round(time.Second), fmt.Sprintf(format, args...))
}

func (l *timeline) beginEvent(name string, kind eventKind) (end func()) {
	l.logf("%s", name)
	l.mu.Lock()
	defer l.mu.Unlock()
	i := len(l.events)
	l.events = append(l.events, period{name, kind, l.now(), math.MaxInt64})
	return func() {
		l.logf("  done")
		l.mu.Lock()
		defer l.mu.Unlock()
		l.events[i].to = l.now()
	}
}

// during reports whether any part of a period is within an event of one of the kinds.
func (l *timeline) during(from, to time.Duration, kinds ...eventKind) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.ContainsFunc(l.events, func(p period) bool {
		return slices.Contains(kinds, p.kind) && from <= p.to && p.from <= to
	})
}

func (l *timeline) inFault(from, to time.Duration) bool {
	return l.during(from, to, minorityFault, slowLink, majorityFault)
}

func (l *timeline) add(metric, source string, at time.Duration, value float64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.series[metric] == nil {
		l.series[metric] = map[string][]point{}
	}
	l.series[metric][source] = append(l.series[metric][source], point{at, value})
}

func (l *timeline) succeed(workload string, began time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.latencies[workload] = append(l.latencies[workload], l.now()-began)
}

func (l *timeline) countSuccesses(workload string, count int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.successes[workload] += count
}

// sampleLatencies adds the p99 of each workload's successes since the last call.
func (l *timeline) sampleLatencies() {
	l.mu.Lock()
	all := l.latencies
	l.latencies = map[string][]time.Duration{}
	l.mu.Unlock()
	for workload, took := range all {
		slices.Sort(took)
		l.add(latencyMetric, workload, l.now(), took[len(took)*99/100].Seconds()*1000)
		l.countSuccesses(workload, len(took))
	}
}

// fail records a failed request. Wrong data fails the test at once, even during a fault.
func (l *timeline) fail(workload string, began time.Duration, err error) {
	if errors.Is(err, loadtest.ErrWrongData) {
		l.t.Errorf("%s at %v: %v", workload, l.now(), err)
		return
	}
	l.record(failedRequests{workload, began, l.now(), 1, err.Error()})
}

func (l *timeline) record(f failedRequests) {
	if !l.inFault(f.from, f.to) {
		l.logf("OUTSIDE A FAULT: %s: %s", f.workload, f.reason)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.failures = append(l.failures, f)
}

// growth divides the median of a run's last quarter by the higher one of the two quarters before. A
// steady leak raises it, unlike a burst or a return to an earlier level. It is NaN if one of these
// quarters has no points.
func growth(points []point, length time.Duration) float64 {
	var quarters [4][]float64
	for _, p := range points {
		i := min(int(4*p.at/length), 3)
		quarters[i] = append(quarters[i], p.value)
	}
	return medianValue(quarters[3]) / max(medianValue(quarters[1]), medianValue(quarters[2]))
}

// medianValue returns NaN for no values.
func medianValue(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	return slices.Sorted(slices.Values(values))[len(values)/2]
}

// violations returns the failures outside faults, the long outages, and the resources that have not
// leveled off. The run must have ended.
func (l *timeline) violations(length time.Duration) (all []string) {
	for _, f := range l.failures {
		if !l.inFault(f.from, f.to) {
			all = append(all, fmt.Sprintf("%s failed outside a fault, at %v: %s", f.workload, f.to.Round(time.Second), f.reason))
		}
	}
	// A workload has a latency for each interval in which it had a success.
	for workload, points := range l.series[latencyMetric] {
		last := time.Duration(0)
		for _, p := range append(slices.Clip(points), point{at: length}) {
			excused := l.during(last, p.at, majorityFault) ||
				workload == largeValueWorkload && l.during(last, p.at, slowLink)
			if p.at-last > maxOutage && !excused {
				all = append(all, fmt.Sprintf("%s had no success from %v to %v", workload, last, p.at))
			}
			last = p.at
		}
	}
	for _, metric := range resourceMetrics() {
		for source, points := range l.series[metric] {
			g := growth(points, length)
			if length >= levelLength && mustLevelOff(source) && !(g <= levelGrowth(metric, source, points)) {
				all = append(all, fmt.Sprintf("%s of %s: the last quarter has %.2f times as much as before", metric, source, g))
			}
		}
	}
	return all
}

// levelGrowth returns the highest growth of a resource that has leveled off. Most follow the node's
// share of the data and its compactions.
func levelGrowth(metric, source string, points []point) float64 {
	switch {
	case metric == goroutineMetric && source != clientProcess:
		return 1.03 // most are in pools of a fixed size
	case metric == filesMetric && highest(points) < 30:
		return 1.25 // two more connections are no sign of a leak
	case metric == tablesMetric:
		return 1.25 // their number rises for minutes, and one compaction then halves it
	case metric == residentMetric && (source == firstNode || source == standbyNode):
		return 1.25 // it follows the block cache; heapMetric shows a leak in these nodes sooner
	}
	return 1.1
}

func resourceMetrics() []string {
	return []string{residentMetric, heapMetric, diskMetric, filesMetric, tablesMetric, goroutineMetric}
}

func TestTheTimelineReportsFailuresOutagesAndGrowth(t *testing.T) {
	quick(t)
	const minute, length = time.Minute, 2 * time.Hour
	l := newTimeline(t)
	l.events = []period{
		{"kill", minorityFault, 10 * minute, 11 * minute}, {"restart", routineOperation, 20 * minute, 21 * minute},
		{"kill two", majorityFault, 30 * minute, 31 * minute},
	}
	l.failures = []failedRequests{
		{workload: "ends in a fault", from: 9 * minute, to: 10 * minute},
		{workload: "begins in a fault", from: 11 * minute, to: 12 * minute},
		{workload: "after a fault", from: 12 * minute, to: 13 * minute},
		{workload: "in an operation", from: 20 * minute, to: 21 * minute},
	}
	for at := time.Duration(0); at < length; at += sampleInterval {
		if at.Truncate(minute) != 10*minute {
			l.add(latencyMetric, "stops in a fault", at, 1)
		}
		if at.Truncate(minute) != 30*minute {
			l.add(latencyMetric, "stops without a majority", at, 1)
		}
		l.add(heapMetric, "a cache", at, min(at.Minutes(), 50))
		l.add(heapMetric, "a dip", at, 100+math.Abs(75-at.Minutes()))
		l.add(heapMetric, "a leak", at, 100+at.Minutes())
	}
	l.add(filesMetric, "a lost source", minute, 10)
	got := l.violations(length)
	want := []string{"after a fault", "in an operation", "stops in a fault", "a leak", "a lost source"}
	if !slices.EqualFunc(got, want, strings.Contains) {
		t.Errorf("got %q, want only %q", got, want)
	}
}
