package kvservice

import (
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/histogram"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Upper bound of the first bucket of the times of requests, and how many buckets have one: up to
// 6.5 s.
const (
	requestBucket  = 50 * time.Microsecond
	requestBuckets = 18
)

// codesKnown is how many codes are counted; those that this program does not know, as the last.
const codesKnown = int(kv.CodeDenied) + 1

// metrics counts requests by verb and verdict, and the time from when their frame was read to
// when they were answered. Any goroutine.
type metrics struct {
	streams atomic.Int64
	verbs   []verbMetrics // by verb; 0: all that this program does not know
}

type verbMetrics struct {
	codes [codesKnown]atomic.Uint64
	times *histogram.Histogram
}

func newMetrics() *metrics {
	m := &metrics{verbs: make([]verbMetrics, len(kv.Verbs())+1)}
	for i := range m.verbs {
		m.verbs[i].times = histogram.New(requestBucket, requestBuckets)
	}
	return m
}

func (m *metrics) answered(v kv.Verb, c kv.Code, took time.Duration) {
	if !v.Known() {
		v = 0
	}
	m.verbs[v].codes[min(int(c), codesKnown-1)].Add(1)
	m.verbs[v].times.Add(took)
}

// Requests are the requests of one verb that were answered.
type Requests struct {
	Verb  kv.Verb // 0: those that this program does not know
	Codes map[kv.Code]uint64
	Times histogram.Reading
}

// Requests returns what was answered so far, of each verb that was asked for.
func (k *Service) Requests() (all []Requests) {
	for i := range k.metrics.verbs {
		m := &k.metrics.verbs[i]
		r := Requests{Verb: kv.Verb(i), Codes: make(map[kv.Code]uint64), Times: m.times.Read()}
		for c := range m.codes {
			if n := m.codes[c].Load(); n > 0 {
				r.Codes[kv.Code(c)] = n
			}
		}
		if r.Times.Count > 0 {
			all = append(all, r)
		}
	}
	return all
}
