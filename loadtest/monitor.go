package loadtest

import (
	"maps"
	"time"
)

// monitor reports on a run from one goroutine. It emits a line per interval, and samples CPU time
// at both ends of the measurement window.
type monitor struct {
	run  *run
	out  Reporter
	sum  opCounters    // totals for the run
	last time.Duration // end of the previous interval

	before, after cpuSample
	begin, end    time.Duration // times of the samples
}

// until reports progress until the ended channel is closed.
func (w *monitor) until(ended <-chan struct{}) {
	ticker := time.NewTicker(w.run.config.ReportEvery)
	defer ticker.Stop()
	warm := time.NewTimer(w.run.config.Warmup)
	defer warm.Stop()
	var over <-chan time.Time
	if w.run.pace.end > 0 {
		timer := time.NewTimer(w.run.pace.end)
		defer timer.Stop()
		over = timer.C
	}
	for {
		select {
		case <-warm.C:
			w.begin = w.run.pace.now()
			w.before = w.sample()
		case <-over:
			w.end = w.run.pace.now()
			w.after = w.sample()
		case <-ticker.C:
			w.interval()
		case <-ended:
			if !w.after.taken { // the run reached its operation limit or was stopped
				w.end = w.run.pace.now()
				w.after = w.sample()
			}
			w.interval()
			return
		}
	}
}

func (w *monitor) sample() cpuSample {
	s := sampleCPU(w.run.config.ServerPIDs, w.run.done.Load())
	if w.run.watchers != nil {
		s.events = w.run.watchers.events.Load()
	}
	return s
}

// serverMicrosPerEvent returns the servers' CPU time per delivered event, or nil if it is unknown.
func (w *monitor) serverMicrosPerEvent() *float64 {
	events := float64(w.after.events - w.before.events)
	used := cpuBetween(w.run.config.ServerPIDs, w.before, w.after, w.end-w.begin)
	if used == nil || used.ServerMicros == nil || events == 0 {
		return nil
	}
	return new(*used.ServerMicros * float64(w.after.done-w.before.done) / events)
}

// interval reports the outcomes since the last interval. A very short interval at the end
// of a run is included in the result but not reported: its rates would be meaningless.
func (w *monitor) interval() {
	now := w.run.pace.now()
	from := max(w.last, w.run.config.Warmup)
	var t opCounters
	for _, r := range w.run.recorders {
		r.drain(&t)
	}
	w.sum.merge(&t)
	w.last = now
	length := now - from
	if length < w.run.config.ReportEvery/10 {
		return
	}
	elapsed := now - w.run.config.Warmup
	for _, s := range w.run.config.Workload.Mix {
		one, sum := &t[s.Operation], &w.sum[s.Operation]
		w.out.Second(Second{
			Type:          "second",
			Elapsed:       elapsed.Seconds(),
			Operation:     s.Operation.String(),
			Errors:        one.errorCount(),
			ErrorKinds:    one.errors,
			Missing:       one.missing,
			PerSecond:     float64(one.count) / length.Seconds(),
			CumulativeOps: float64(sum.count) / elapsed.Seconds(),
			Latency:       one.latency(),
		})
	}
}

// result summarizes the run. atStart and atEnd are the store's ranges, if known.
func (w *monitor) result(atStart, atEnd []Range) *Result {
	r, c := w.run, &w.run.config
	window := max(w.end-c.Warmup, 0)
	if c.Duration > 0 {
		window = min(window, c.Duration)
	}
	all := w.sum.all()
	result := &Result{
		Type: "result", Workload: c.Workload.Name, Loop: c.loop(), Rate: c.Rate,
		Distribution: c.distribution(), Started: r.pace.start.UTC(),
		Seconds: window.Seconds(), WarmupSeconds: c.Warmup.Seconds(),
		Clients: c.Clients, Records: c.Records, ValueSize: c.ValueSize, Seed: c.Seed,
		Total:        operationResult("all", all, window),
		Transactions: transactionResult(all, len(atStart) > 0),
		WarmupErrors: all.warm,
		NeverStarted: r.pace.neverStarted(w.end),
		Availability: Availability{
			Overall:       r.gaps.result(&r.gaps.overall, w.end),
			Operations:    make(map[string]Gap),
			RangesKnown:   len(atStart) > 0,
			RangesAtStart: len(atStart), RangesAtEnd: len(atEnd),
			Ranges: r.gaps.rangeResults(w.end, atEnd),
		},
		CPU:         cpuBetween(c.ServerPIDs, w.before, w.after, w.end-w.begin),
		Environment: c.Environment,
	}
	for _, s := range c.Workload.Mix {
		name := s.Operation.String()
		result.Operations = append(result.Operations,
			operationResult(name, &w.sum[s.Operation], window))
		result.Availability.Operations[name] =
			r.gaps.result(&r.gaps.operations[s.Operation], w.end)
	}
	r.examples.Lock()
	defer r.examples.Unlock()
	result.ErrorExamples = maps.Clone(r.examples.text)
	return result
}

func operationResult(name string, t *counters, window time.Duration) OperationResult {
	r := OperationResult{
		Operation: name, Count: t.count, Missing: t.missing, Rows: t.rows,
		Errors: t.errorCount(), ErrorKinds: t.errors, Latency: t.latency(),
	}
	if window > 0 {
		r.PerSecond = float64(t.inWindow) / window.Seconds()
	}
	return r
}
