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
	soakShare  = 0.7 // of the sustained rate
	soakWindow = 10 * time.Second
	// soakRows is the number of periods in the table of a soak.
	soakRows = 8
	// levelGrowth is the highest growth of a quantity that has leveled off.
	levelGrowth = 1.1

	garbage, disk, resident = "garbage", "disk", "resident memory"
	versions                = "versions"
)

// The rows of a soak that the README shows, besides steadyPuts.
const (
	soakPaced  = "puts at 70% of that rate"
	soakMemory = "highest " + resident + ", MB per node"
	soakDisk   = "highest " + disk + " use, MB per node"
)

// soak overwrites the records at full speed, without a pause, for more than two GC windows.
func soak(b *bench) {
	// A new store has no garbage to collect, so it starts at a rate that it cannot sustain.
	b.needDuration(2 * b.gcWindow)
	s := b.newFlotilla(b.bin, "flotilla", "--gc-window", b.gcWindow.String()).withMemory(b.nodeMemory())
	s.launch()
	s.presplit(cmp.Or(b.ranges, defaultRanges))
	s.prepare("put")
	before, window := s.counter(elections), min(soakWindow, b.duration/(2*soakRows), b.gcWindow)
	m := s.saturate(window)
	late := m.from(len(m[throughput]) - int(b.gcWindow/window))
	rate := mean(late[throughput])

	rates := b.table(fmt.Sprintf("The sustained puts are those of the last %v, with their median p99. The other phases follow, for %v each.",
		b.gcWindow, 3*window), "phase", "ops/s", "p99 ms", "errors")
	row := func(name string, m series) {
		rates.row(name, number(mean(m[throughput])), m.median(p99), m.sum(failures))
	}
	measure := func(name, load string, flags ...string) {
		m := series{}
		s.run(m, phase{name, load, 0, 3 * window}, append(b.concurrency(), flags...)...)
		row(name, m)
	}
	row(steadyPuts, late)
	measure(soakPaced, "put", "--rate", fmt.Sprint(int(soakShare*rate)))
	measure(steadyGets, "get")

	summary := b.table("Growth divides the mean of the last quarter of the run by that of the quarter before.",
		"measure", "result")
	summary.row(soakMemory, number(slices.Max(m[resident])))
	summary.row(soakDisk, number(slices.Max(m[disk])))
	for _, name := range []string{garbage, disk, resident} {
		summary.row("growth of "+name, describeGrowth(lateGrowth(m[name])))
	}
	// A GC that misses a fixed share of the garbage can look level, but keeps more than its window.
	summary.row("minutes of writes that are not collected at the end",
		number((m[versions][len(m[versions])-1]-float64(b.records))/rate/60))
	summary.row("elections, including those after splits", count(int(s.counter(elections)-before)))
}

// saturate runs the puts of a soak, adds their table, and returns one sample per window.
func (s *store) saturate(window time.Duration) series {
	b := s.b
	windows, admin, m := int(b.duration/window), s.Open(), series{}
	t := b.table(fmt.Sprintf("%s, overwritten by %s clients; %v of history, %s MiB per node. Sizes are MB per node; p99 is per window of %v.",
		b.dataset(), b.concurrency()[1], b.gcWindow, count(int(b.nodeMemory()>>20)), window),
		"until", "puts/s", "median p99 ms", "worst p99 ms", garbage, disk, resident, "errors")
	j := s.start(append(b.concurrency(), "run", "put",
		"--duration", b.duration.String(), "--report-every", window.String())...)
	from := 0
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
	j.finish("result", new(loadtest.Result))
	return m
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
