package main

import (
	"fmt"
	"math"
	"slices"
)

// median returns the median of at least one value.
func median(values []float64) float64 {
	sorted, n := slices.Sorted(slices.Values(values)), len(values)
	return (sorted[(n-1)/2] + sorted[n/2]) / 2
}

func mean(values []float64) float64 {
	total := 0.0
	for _, v := range values {
		total += v
	}
	return total / float64(len(values))
}

// lateGrowth divides the mean of the last quarter of the values by that of the quarter before. It
// is 1 for values that have leveled off, and 1.4 for values that grow linearly from zero.
func lateGrowth(values []float64) float64 {
	n, quarter := len(values), len(values)/4
	return mean(values[n-quarter:]) / mean(values[n-2*quarter:n-quarter])
}

// medianInterval returns a distribution-free confidence interval for the median: the narrowest pair
// of order statistics with at least 95% confidence by the sign test. With nine or more values it
// discards outliers, unlike an interval for the mean. With fewer than six it is the full range, and
// confidence is below 95%.
func medianInterval(values []float64) (low, high, confidence float64) {
	sorted, n := slices.Sorted(slices.Values(values)), len(values)
	// exactly is the probability that exactly k of the n values are below the median.
	exactly := func(k int) float64 {
		logFactorial := func(x int) float64 { v, _ := math.Lgamma(float64(x + 1)); return v }
		return math.Exp(logFactorial(n) - logFactorial(k) - logFactorial(n-k) - float64(n)*math.Ln2)
	}
	drop, tail := 0, exactly(0)
	for 2*(tail+exactly(drop+1)) <= 0.05 {
		drop++
		tail += exactly(drop)
	}
	return sorted[drop], sorted[n-1-drop], 1 - 2*tail
}

// series holds the measurements for one row of a table, by name, in the order of the runs.
type series map[string][]float64

func (s series) add(name string, value float64) { s[name] = append(s[name], value) }

// median formats the median of a measurement. It returns "" if there is none, as sum and ratio do.
func (s series) median(name string) string {
	if len(s[name]) == 0 {
		return ""
	}
	return number(median(s[name]))
}

// medianAndRange is like median, and adds the lowest and highest value.
func (s series) medianAndRange(name string) string {
	if len(s[name]) < 2 {
		return s.median(name)
	}
	return fmt.Sprintf("%s (%s–%s)", s.median(name), number(slices.Min(s[name])), number(slices.Max(s[name])))
}

// from returns the series without the first n values of each measurement.
func (s series) from(n int) series {
	rest := series{}
	for name, values := range s {
		rest[name] = values[n:]
	}
	return rest
}

func (s series) last(name string) string { return number(s[name][len(s[name])-1]) }

func (s series) medianAndWorst(name string) string {
	return s.median(name) + " / " + number(slices.Max(s[name]))
}

func (s series) sum(name string) string {
	if len(s[name]) == 0 {
		return ""
	}
	total := 0.0
	for _, v := range s[name] {
		total += v
	}
	return count(int(total))
}

// ratio formats the median of the ratios.
func (s series) ratio(other series, name string) string {
	return series{name: s.ratios(other, name)}.median(name)
}

// ratios divides each run of s by the same run of other.
func (s series) ratios(other series, name string) (ratios []float64) {
	for i := range min(len(s[name]), len(other[name])) {
		ratios = append(ratios, s[name][i]/other[name][i])
	}
	return ratios
}
