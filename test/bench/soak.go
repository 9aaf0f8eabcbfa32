package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/loadtest"
)

const (
	soakShare  = 0.7 // of the peak rate
	soakWindow = 10 * time.Second
	// soakRows is the number of periods in the table of a soak.
	soakRows = 9
	// levelGrowth is the highest growth of a quantity that has leveled off.
	levelGrowth = 1.1

	garbage, disk, resident = "garbage", "disk", "resident memory"
	versions                = "versions"
)

// soak overwrites the records at a fixed rate for much longer than the GC window.
func soak(b *bench) {
	s := b.newFlotilla(b.bin, "flotilla", "--gc-window", b.gcWindow.String()).withMemory(b.nodeMemory())
	s.launch()
	s.presplit(cmp.Or(b.ranges, defaultRanges))
	s.prepare("put")
	peak := float64(b.peak)
	if peak == 0 {
		// A new store has no garbage to collect, so it starts at a rate that it cannot sustain. An
		// open loop near that rate would measure only its own backlog.
		peak = s.run(series{}, phase{"peak", "put", b.gcWindow * 5 / 4, b.gcWindow},
			b.concurrency()...).Total.PerSecond
	}
	rate, window := int(soakShare*peak), min(soakWindow, b.duration/(2*soakRows))
	windows, admin, m := int(b.duration/window), s.Open(), series{}
	t := b.table(fmt.Sprintf("%s, overwritten at %s puts/s, 70%% of the peak; %v of history, %s MiB per node. Sizes are MB per node; p99 is per window of %v.",
		b.dataset(), count(rate), b.gcWindow, count(int(b.nodeMemory()>>20)), window),
		"until", "puts/s", "median p99 ms", "worst p99 ms", garbage, disk, resident, "errors")
	j := s.start(append(b.concurrency(), "run", "put", "--rate", fmt.Sprint(rate),
		"--duration", b.duration.String(), "--report-every", window.String())...)
	from, before := 0, s.counter(elections)
	for row := 1; row <= soakRows; row++ {
		until := row * windows / soakRows
		profiled := s.profile(fmt.Sprint("period ", row), 0, time.Duration(until-from)*window/5)
		for range until - from {
			var w loadtest.Second
			j.skipTo("second")
			j.decode(&w)
			m.add(throughput, w.PerSecond)
			m.add(p99, w.P99)
			m.add(failures, float64(w.Errors))
			s.sampleSizes(m, admin)
			b.Logf("%.0f s: %s puts/s, p99 %s ms, %d errors; MB of garbage %s, disk %s, memory %s", w.Elapsed,
				number(w.PerSecond), number(w.P99), w.Errors,
				m.last(garbage), m.last(disk), m.last(resident))
		}
		profiled()
		period := m.from(from)
		t.row((time.Duration(until) * window).Round(time.Second).String(),
			number(mean(period[throughput])),
			period.median(p99), number(slices.Max(period[p99])),
			m.last(garbage), m.last(disk), m.last(resident), period.sum(failures))
		from = until
	}
	var r loadtest.Result
	j.finish("result", &r)
	summary := b.table("Growth divides the mean of the last quarter of the run by that of the quarter before.",
		"measure", "result")
	summary.row("p99 of the worst window over the median window", number(slices.Max(m[p99])/median(m[p99])))
	for _, name := range []string{garbage, disk, resident} {
		summary.row("growth of "+name, describeGrowth(lateGrowth(m[name])))
	}
	// A GC that misses a fixed share of the garbage can look level, but keeps more than its window.
	summary.row("minutes of writes that are not collected at the end",
		number((m[versions][len(m[versions])-1]-float64(b.records))/mean(m[throughput])/60))
	summary.row("puts that failed / never started", count(int(r.Total.Errors))+" / "+count(int(r.NeverStarted)))
	summary.row("elections", count(int(s.counter(elections)-before)))
}

func describeGrowth(growth float64) string {
	switch {
	case math.IsNaN(growth):
		return "none was reported"
	case growth > levelGrowth:
		return number(growth) + " (still growing)"
	}
	return number(growth) + " (levels off)"
}

// sampleSizes adds the current sizes to a series, in MB per node.
func (s *store) sampleSizes(into series, admin *client.Client) {
	_, memory := s.Usage()
	into.add(resident, float64(memory)/clusterSize/1e6)
	into.add(disk, s.counter("flotilla_store_disk_bytes")/clusterSize/1e6)
	ranges, err := listRanges(s.b.ctx, admin)
	if n := len(into[garbage]); err != nil && n > 0 { // the placement driver is failing over
		s.b.Logf("repeating the last sample of garbage: %v", err)
		into.add(garbage, into[garbage][n-1])
		into.add(versions, into[versions][n-1])
		return
	}
	s.b.must(err)
	var bytes, stored int64
	for _, r := range ranges {
		bytes += r.GetStats().GetGarbageBytes()
		stored += r.GetStats().GetVersions()
	}
	into.add(versions, float64(stored))
	into.add(garbage, float64(bytes)/1e6)
}
