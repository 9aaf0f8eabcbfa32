package activitypb

import "time"

// Add adds the counts of other, which may be nil, to l. Both must have the same buckets, unless l
// is empty.
func (l *Latency) Add(other *Latency) {
	if l.FirstBoundMicros == 0 {
		l.FirstBoundMicros = other.GetFirstBoundMicros()
	}
	l.SumMicros += other.GetSumMicros()
	for i, n := range other.GetCounts() {
		if i == len(l.Counts) {
			l.Counts = append(l.Counts, 0)
		}
		l.Counts[i] += n
	}
}

// Count returns the number of durations in the histogram.
func (l *Latency) Count() (total uint64) {
	for _, n := range l.GetCounts() {
		total += n
	}
	return total
}

// Quantile estimates the duration below which the fraction q of the durations lie, by linear
// interpolation within a bucket. It returns 0 for an empty histogram.
func (l *Latency) Quantile(q float64) time.Duration {
	rank := min(max(q, 0), 1) * float64(l.Count())
	lower, upper := 0.0, float64(l.GetFirstBoundMicros())*float64(time.Microsecond)
	for _, n := range l.GetCounts() {
		if n > 0 && rank <= float64(n) {
			return time.Duration(lower + (upper-lower)*rank/float64(n))
		}
		rank -= float64(n)
		lower, upper = upper, 2*upper
	}
	return 0
}
