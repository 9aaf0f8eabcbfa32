package observe

import (
	"math"

	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// Latency summarizes a histogram. Percentiles are interpolated within buckets whose bounds double,
// and the mean is exact. All are 0 if nothing was measured.
type Latency struct {
	P50  float64 `json:"p50_seconds"`
	P99  float64 `json:"p99_seconds"`
	Mean float64 `json:"mean_seconds"`
}

// histogram adds up histograms that have the same buckets.
type histogram struct {
	firstBound float64 // seconds
	counts     []uint64
	total      uint64
	sumMicros  uint64
}

func (h *histogram) add(l *activitypb.Latency) {
	for i, n := range l.GetCounts() {
		if i == len(h.counts) {
			h.counts = append(h.counts, 0)
		}
		h.counts[i] += n
		h.total += n
		h.firstBound = seconds(uint64(l.GetFirstBoundMicros()))
	}
	h.sumMicros += l.GetSumMicros()
}

func (h *histogram) latency() Latency {
	return Latency{
		P50: round(h.quantile(0.5)), P99: round(h.quantile(0.99)),
		Mean: round(ratio(seconds(h.sumMicros), float64(h.total))),
	}
}

func (h *histogram) quantile(q float64) float64 {
	left := q * float64(h.total)
	for i, n := range h.counts {
		if n == 0 || left > float64(n) {
			left -= float64(n)
			continue
		}
		if i == 0 {
			return h.firstBound * left / float64(n)
		}
		return h.firstBound * math.Exp2(float64(i-1)+left/float64(n))
	}
	return 0
}
