// Package metrics defines a node's Prometheus metrics: their names, labels and descriptions.
//
// Components keep plain counters, which an Emitter turns into metrics during a scrape. No metric
// has a label per range, because the number of ranges is unbounded; the Admin service has that
// detail. The keyspace label has at most MaxKeyspaces values.
//
// docs/reference/metrics.md is generated from the source:
//
//	go test ./server/metrics -run TestEveryMetric -update
package metrics

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/histogram"
)

// Collector adapts a function that emits metrics to prometheus.Collector.
type Collector func(Emitter)

// Describe implements prometheus.Collector. It sends no descriptors, because the set of metrics
// depends on the state of the node.
func (Collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c Collector) Collect(ch chan<- prometheus.Metric) { c(Emitter{ch: ch}) }

// Emitter sends metrics to one scrape. docs_test.go generates docs/reference/metrics.md from the
// calls to Gauge, Flag, Counter and Histogram, so their names, descriptions and label names must be
// literals.
type Emitter struct {
	ch    chan<- prometheus.Metric
	perms *access.Set // see For
}

// Label is a metric label.
type Label struct{ Name, Value string }

// Gauge emits a gauge.
func (e Emitter) Gauge(name, help string, v float64, labels ...Label) {
	e.emit(name, help, prometheus.GaugeValue, v, labels)
}

// Flag emits a gauge that is 1 for true and 0 for false.
func (e Emitter) Flag(name, help string, v bool, labels ...Label) {
	number := 0.0
	if v {
		number = 1
	}
	e.emit(name, help, prometheus.GaugeValue, number, labels)
}

// Counter emits a counter, and appends "_total" to its name.
func (e Emitter) Counter(name, help string, v uint64, labels ...Label) {
	e.emit(name+"_total", help, prometheus.CounterValue, float64(v), labels)
}

// Histogram emits a histogram of durations, in seconds.
func (e Emitter) Histogram(name, help string, r histogram.Reading, labels ...Label) {
	names, values := split(labels)
	e.ch <- prometheus.MustNewConstHistogram(
		desc(name, help, names), r.Count, r.Sum.Seconds(), r.Buckets, values...)
}

func (e Emitter) emit(
	name, help string, t prometheus.ValueType, v float64, labels []Label,
) {
	names, values := split(labels)
	e.ch <- prometheus.MustNewConstMetric(desc(name, help, names), t, v, values...)
}

func desc(name, help string, labels []string) *prometheus.Desc {
	return prometheus.NewDesc("flotilla_"+name, help, labels, nil)
}

func split(labels []Label) (names, values []string) {
	for _, l := range labels {
		names, values = append(names, l.Name), append(values, l.Value)
	}
	return names, values
}

// ProcessCollectors returns the standard collectors for the Go runtime and the process.
func ProcessCollectors() []prometheus.Collector {
	return []prometheus.Collector{
		collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
	}
}
