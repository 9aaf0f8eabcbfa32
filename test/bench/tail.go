package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
)

const (
	tailShare  = 0.55 // of the peak rate
	tailWindow = 5 * time.Second
	// getSeconds is how long gets run before and after the puts.
	getSeconds = 20
)

// tail measures the worst moments of a large store: the latency of puts while all replicas compact,
// and the rate of gets once compactions have replaced the cached blocks. Each build runs alone, on
// a copy of the same data.
func tail(b *bench) {
	b.needDuration(tailWindow)
	names, bins := []string{thisBuild}, []string{b.bin}
	if slices.Contains(b.beside, besideOther) {
		other, name := b.otherBuild()
		names, bins = append(names, name), append(bins, other)
	}
	create := func(i int) *store {
		s := b.newFlotilla(bins[i], "flotilla").shareMemory()
		s.name = names[i]
		return s
	}
	baseline := len(bins) - 1
	dataset := create(baseline).ensureDataset()
	start := func(i int) *store {
		s := create(i)
		s.restore(dataset)
		s.launch()
		return s
	}
	peak := float64(b.peak)
	if peak == 0 {
		s := start(baseline)
		peak = s.run(series{}, phase{"peak", "put", 0, b.duration}, b.concurrency()...).Total.PerSecond
		s.discard()
	}
	rate, results := int(tailShare*peak), []series{{}, {}}
	for range b.runs {
		for i := range bins {
			s := start(i)
			s.measureTail(results[i], rate)
			s.discard()
		}
	}
	t := b.table(fmt.Sprintf("%s, %s clients. Gets for %d s after a start, then %s puts/s for %v, which is 55%% of the peak of %s, then gets again; %s.",
		b.dataset(), b.concurrency()[1], getSeconds, count(rate), b.duration, names[baseline],
		b.repeats()),
		"build", "put p99 ms, median window of 5 s", "worst window",
		"gets/s after the puts, worst second", "mean", "errors")
	for i, name := range names {
		m := results[i]
		t.row(name, m.median("median"), m.median("worst"),
			m.median("puts worst"), m.median("puts mean"), m.sum(failures))
	}
}

func (s *store) measureTail(into series, rate int) {
	gets := func() []float64 {
		return s.windows(into, "get", getSeconds*time.Second, time.Second)[throughput]
	}
	gets() // fills the caches
	latencies := s.windows(into, "put", s.b.duration, tailWindow, "--rate", fmt.Sprint(rate))[p99]
	into.add("median", median(latencies))
	into.add("worst", slices.Max(latencies))
	rates := gets()
	into.add("puts worst", slices.Min(rates))
	into.add("puts mean", mean(rates))
}

// windows runs a workload, and returns the rate and the p99 of each window. It adds the errors to a
// series.
func (s *store) windows(into series, load string, d, window time.Duration, flags ...string) series {
	defer s.profile(load, 0, d)()
	// The extra time keeps the last window whole.
	j := s.start(slices.Concat(s.workload(load), s.b.concurrency(), flags,
		[]string{"--duration", (d + window/10).String(), "--report-every", window.String()})...)
	m := series{}
	for range max(d/window, 1) {
		var w loadtest.Second
		j.skipTo("second")
		j.decode(&w)
		m.add(throughput, w.PerSecond)
		m.add(p99, w.P99)
	}
	var r loadtest.Result
	j.finish("result", &r)
	into.add(failures, float64(r.Total.Errors+r.Total.Missing))
	s.b.Logf("%s, %s: ops/s %.0f; p99 ms %.0f", s.name, load, m[throughput], m[p99])
	return m
}
