package process

import (
	"fmt"
	"html"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// report judges the run, and writes its results. All other goroutines must have stopped recording.
func (e *endurance) report() {
	l := e.timeline
	var length time.Duration
	for _, points := range l.series[diskMetric] {
		length = max(length, points[len(points)-1].at)
	}
	if length == 0 {
		return
	}
	l.sampleFailures(length)
	for _, source := range []string{firstNode, standbyNode} {
		if len(l.series[goroutineMetric][source]) == 0 {
			e.t.Errorf("the heap and goroutines of the %s were never sampled", source)
		}
	}
	const shown = 20
	violations := l.violations(length)
	for _, v := range violations[:min(len(violations), shown)] {
		e.t.Error(v)
	}
	verdict := "PASS"
	if e.t.Failed() {
		verdict = fmt.Sprintf("FAIL, with %d violations besides any in the test's log", len(violations))
	} else if length < levelLength {
		verdict += ", but a run of less than an hour cannot show that resources level off"
	}
	text := fmt.Sprintf("# Endurance run of %v, seed %d\n\n%s\n\n%s\n%s\n%s", length.Round(time.Minute), *enduranceSeed,
		verdict, l.workloadTable(), l.resourceTable(length), l.eventTable())
	for name, contents := range map[string]string{
		"report.md": text, "plot.svg": l.plot(length), "samples.csv": l.samples(), "failures.txt": l.failureList(),
	} {
		if err := os.WriteFile(filepath.Join(e.out, name), []byte(contents), 0o644); err != nil {
			e.t.Error(err)
		}
	}
	e.t.Logf("\n%s\nThe plot, the samples, the logs and the profiles are in %s", text, e.out)
}

// sampleFailures adds the number of failed requests in each interval.
func (l *timeline) sampleFailures(length time.Duration) {
	for at := sampleInterval; at <= length; at += sampleInterval {
		count := map[bool]int{}
		for _, f := range l.failures {
			if at-sampleInterval < f.to && f.to <= at {
				count[l.inFault(f.from, f.to)] += f.count
			}
		}
		l.add(errorsMetric, "during a fault", at, float64(count[true]))
		l.add(errorsMetric, "outside a fault", at, float64(count[false]))
	}
}

func (l *timeline) sources(metric string) []string { return slices.Sorted(maps.Keys(l.series[metric])) }

func (l *timeline) workloadTable() string {
	text := "| workload | successes | failed in faults | failed outside | median p99 ms | worst p99 ms outside faults |\n" +
		"|---|--:|--:|--:|--:|--:|\n"
	for _, name := range l.sources(latencyMetric) {
		failed := map[bool]int{}
		for _, f := range l.failures {
			if f.workload == name || f.workload == name+", watch" {
				failed[l.inFault(f.from, f.to)] += f.count
			}
		}
		var all []float64
		worst := 0.0
		for _, p := range l.series[latencyMetric][name] {
			if all = append(all, p.value); !l.inFault(p.at-sampleInterval, p.at) {
				worst = max(worst, p.value)
			}
		}
		text += fmt.Sprintf("| %s | %d | %d | %d | %.1f | %.0f |\n",
			name, l.successes[name], failed[true], failed[false], medianValue(all), worst)
	}
	return text
}

func (l *timeline) resourceTable(length time.Duration) string {
	text := "| resource | of | highest | growth in the last quarter |\n|---|---|--:|--:|\n"
	for _, metric := range resourceMetrics() {
		for _, source := range l.sources(metric) {
			points := l.series[metric][source]
			text += fmt.Sprintf("| %s | %s | %.0f | %.2f |\n", metric, source, highest(points), growth(points, length))
		}
	}
	return text
}

func highest(points []point) (value float64) {
	for _, p := range points {
		value = max(value, p.value)
	}
	return value
}

func (l *timeline) eventTable() string {
	text := "| at | event | kind | lasted | failed requests |\n|--:|---|---|--:|--:|\n"
	for _, p := range l.events {
		failed := 0
		for _, f := range l.failures {
			if f.from <= p.to && p.from <= f.to {
				failed += f.count
			}
		}
		text += fmt.Sprintf("| %v | %s | %v | %v | %d |\n",
			p.from.Round(time.Second), p.name, p.kind, (p.to - p.from).Round(time.Second), failed)
	}
	return text
}

func (l *timeline) failureList() string {
	var text strings.Builder
	for _, f := range l.failures {
		fmt.Fprintf(&text, "%v %s (%d): %q\n", f.to.Round(time.Second), f.workload, f.count, f.reason)
	}
	return text.String()
}

func (l *timeline) samples() string {
	var text strings.Builder
	text.WriteString("seconds,metric,source,value\n")
	for _, metric := range slices.Sorted(maps.Keys(l.series)) {
		for _, source := range l.sources(metric) {
			for _, p := range l.series[metric][source] {
				fmt.Fprintf(&text, "%.0f,%q,%q,%.2f\n", p.at.Seconds(), metric, source, p.value)
			}
		}
	}
	return text.String()
}

// The layout of the plot, in pixels.
const (
	plotLeft, plotWidth, legendWidth = 60, 720, 230
	panelHeight, panelGap            = 150, 50
)

// plot returns an SVG image with a panel for each metric.
func (l *timeline) plot(length time.Duration) string {
	metrics := append([]string{errorsMetric, latencyMetric}, resourceMetrics()...)
	var svg strings.Builder
	fmt.Fprintf(&svg, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="11">`+
		`<rect width="100%%" height="100%%" fill="white"/>`+"\n",
		plotLeft+plotWidth+legendWidth, len(metrics)*(panelHeight+panelGap)+panelGap)
	fmt.Fprintf(&svg, `<text x="%d" y="14">Red: faults. Gray: operations. Time is in minutes.</text>`+"\n", plotLeft)
	for i, metric := range metrics {
		fmt.Fprintf(&svg, `<g transform="translate(%d %d)">`+"\n", plotLeft, panelGap+i*(panelHeight+panelGap))
		l.drawPanel(&svg, metric, length)
		svg.WriteString("</g>\n")
	}
	return svg.String() + "</svg>\n"
}

func (l *timeline) drawPanel(svg *strings.Builder, metric string, length time.Duration) {
	top := 1.0
	for _, points := range l.series[metric] {
		top = max(top, highest(points))
	}
	// Latencies during faults are a thousand times the usual ones.
	scale, unscale := func(v float64) float64 { return v }, func(v float64) float64 { return v }
	if metric == latencyMetric {
		scale, unscale = math.Log1p, math.Expm1
	}
	x := func(at time.Duration) float64 { return plotWidth * float64(min(at, length)) / float64(length) }
	y := func(value float64) float64 { return panelHeight * (1 - scale(value)/scale(top)) }
	fmt.Fprintf(svg, `<text y="-8" font-weight="bold">%s</text>`+"\n", html.EscapeString(metric))
	for _, p := range l.events {
		color := "#e4e4e4"
		if p.kind.isFault() {
			color = "#fdd"
		}
		fmt.Fprintf(svg, `<rect x="%.1f" width="%.1f" height="%d" fill="%s"/>`+"\n",
			x(p.from), x(p.to)-x(p.from), panelHeight, color)
	}
	const ticks = 4
	for i := range ticks + 1 {
		value, at := unscale(scale(top)*float64(i)/ticks), length*time.Duration(i)/ticks
		fmt.Fprintf(svg, `<path d="M0 %.0fh%d" stroke="#ccc"/><text x="-5" y="%.0f" text-anchor="end">%.0f</text>`+
			`<text x="%.0f" y="%d" text-anchor="middle">%.0f</text>`+"\n",
			y(value), plotWidth, y(value)+4, value, x(at), panelHeight+14, at.Minutes())
	}
	sources := l.sources(metric)
	for i, source := range sources {
		color := fmt.Sprintf("hsl(%d,70%%,40%%)", (210+360*i/len(sources))%360)
		fmt.Fprintf(svg, `<text x="%d" y="%d" fill="%s">%s</text><polyline fill="none" stroke="%[3]s" points="`,
			plotWidth+10, 4+11*i, color, html.EscapeString(source))
		for _, p := range l.series[metric][source] {
			fmt.Fprintf(svg, "%.0f,%.0f ", x(p.at), y(p.value))
		}
		svg.WriteString("\"/>\n")
	}
}
