package server

import (
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/cpustat"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

// A node that is short of CPU time uses little of it, while its syncs and round trips seem slow. It
// therefore measures the shortage itself. The alarms are warnings, because the node still serves,
// and they move no leaders, because the other nodes often share the machine or the limit.

const (
	// cpuSamples is the number of samples whose median decides. One stall does not affect it.
	cpuSamples = 5
	// A node that uses this share of its cores causes its own scheduling delay.
	saturatedShare = 0.9
)

// cpuSample describes one interval.
type cpuSample struct {
	cpustat.Pressure
	used float64 // in cores
}

// cpuState is the median of the recent samples, and the diagnosis. It is immutable.
type cpuState struct {
	cpuSample
	limit float64      // of the cgroup, in cores; 0 if there is none
	kind  finding.Kind // finding.Throttled, finding.Starved, or empty
	text  string       // of the alarm
}

// cpuMonitor decides whether this node is short of CPU time. Other goroutines only call load.
type cpuMonitor struct {
	sampler cpustat.Sampler
	used    time.Duration // CPU time at the last sample
	samples []cpuSample
	state   atomic.Pointer[cpuState]
}

func newCPUMonitor(root fs.FS) *cpuMonitor {
	if root == nil {
		root = os.DirFS("/")
	}
	return &cpuMonitor{sampler: cpustat.Sampler{Root: root}}
}

func (m *cpuMonitor) load() cpuState {
	if s := m.state.Load(); s != nil {
		return *s
	}
	return cpuState{}
}

// add takes a sample into account. An alarm ends only below half of the level that raises it.
func (m *cpuMonitor) add(sample cpuSample, cores int, limit float64) cpuState {
	m.samples = append(m.samples, sample)
	m.samples = m.samples[max(0, len(m.samples)-cpuSamples):]
	median := func(of func(cpuSample) float64) float64 {
		values := make([]float64, cpuSamples) // samples not taken yet count as zeros
		for i, s := range m.samples {
			values[i] = of(s)
		}
		slices.Sort(values)
		return values[cpuSamples/2]
	}
	s := cpuState{limit: limit}
	s.used = median(func(s cpuSample) float64 { return s.used })
	s.Delay = time.Duration(median(func(s cpuSample) float64 { return float64(s.Delay) }))
	s.Throttled = median(func(s cpuSample) float64 { return s.Throttled })
	s.Stolen = median(func(s cpuSample) float64 { return s.Stolen })
	high := func(k finding.Kind, value, level float64) bool {
		return value >= level || m.load().kind == k && 2*value >= level
	}
	switch {
	// Throttling comes first, because a throttled thread may also count as waiting.
	case high(finding.Throttled, s.Throttled, cpustat.HighThrottled):
		s.kind = finding.Throttled
		s.text = fmt.Sprintf("is throttled: its CPU limit of %.3g cores stops it for %.0f%% of the time", limit, 100*s.Throttled)
	case high(finding.Starved, s.Stolen, cpustat.HighStolen):
		s.kind = finding.Starved
		s.text = fmt.Sprintf("is starved of CPU: the hypervisor withholds %.0f%% of its machine's CPU time", 100*s.Stolen)
	case high(finding.Starved, float64(s.Delay), float64(cpustat.HighDelay)) &&
		s.used < saturatedShare*float64(cores):
		s.kind = finding.Starved
		s.text = fmt.Sprintf("is starved of CPU by other processes: its threads wait %s for a core, and it gets only %.2g of %s",
			humanize.Duration(s.Delay.Seconds()), s.used, humanize.Plural(cores, "core"))
	}
	m.state.Store(&s)
	return s
}

// sampleResources implements activity.Config.Resources, and updates the CPU alarms.
func (n *node) sampleResources() activity.Resources {
	m, used := n.cpu, cpuTime()
	u := m.sampler.Sample(time.Now())
	if u.Elapsed > 0 {
		sample := cpuSample{u.Pressure(), float64(used-m.used) / float64(u.Elapsed)}
		n.updateCPUAlarms(m.add(sample, cpustat.Cores(), m.sampler.Limit()))
	}
	m.used = used
	return activity.Resources{
		Denied: u, Memory: memoryInUse(), CompactionDebt: n.store.Metrics().CompactionDebt,
	}
}

func (n *node) updateCPUAlarms(s cpuState) {
	for _, k := range []finding.Kind{finding.Throttled, finding.Starved} {
		if k != s.kind {
			if n.s.alarms.Clear(string(k)) {
				n.cfg.Logger.Info("alarm cleared", "alarm", k)
			}
			continue
		}
		a := alarm.Alarm{Text: s.text + ": " + k.Remedy(), Late: s.Severe()}
		if n.s.alarms.Raise(string(k), a) {
			n.cfg.Logger.Warn("this node " + a.Text)
		}
	}
}

// shortOfCPU reports whether a shortage of CPU time explains slow syncs and round trips.
func (n *node) shortOfCPU() bool { return n.cpu.load().kind != "" }
