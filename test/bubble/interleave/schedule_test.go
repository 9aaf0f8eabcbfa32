package interleave

import (
	"fmt"
	"math"
	"math/rand/v2"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/test/bubble/interleave/syncpoint"
)

const shortestPause = 100 * time.Microsecond

// pause is one sleep of one goroutine.
type pause struct {
	point  string
	began  time.Time
	length time.Duration
}

// schedule chooses where goroutines pause in each burst. Points are reached between once and a
// million times in a run. Each therefore pauses at a random one of the hits that it usually gets in
// a burst, which gives all points the same attention.
type schedule struct {
	// stall, if not 0, is the longest pause at one point in a hundred. It can outlast a lease.
	stall time.Duration
	// focused is set if the user has chosen the points. They then pause repeatedly in every burst.
	focused bool
	// onPause is called before each sleep, so that the workload can use the window. It must not block.
	onPause func()

	mu     sync.Mutex
	points []*scheduledPoint
	pauses []pause
}

type scheduledPoint struct {
	*syncpoint.Point
	hook func(hits uint64)

	lastHits uint64 // the point's count when the burst began
	hits     uint64 // in all bursts
	bursts   uint64 // those in which it had any

	next, gap uint64 // the hit at which it pauses, and the most hits until the one after that
	left      int
	longest   time.Duration
}

// newSchedule schedules the points that match only, or all if it is nil.
func newSchedule(only *regexp.Regexp, stall time.Duration, onPause func()) *schedule {
	s := &schedule{stall: stall, focused: only != nil, onPause: onPause}
	for _, point := range syncpoint.All() {
		if only == nil || only.MatchString(point.Name) {
			p := &scheduledPoint{Point: point, lastHits: point.Hits.Load()}
			p.hook = func(hits uint64) { s.reached(p, hits) }
			s.points = append(s.points, p)
		}
	}
	return s
}

// inBubble relies on the fake clock having no monotonic reading, which Round removes.
func inBubble() bool {
	now := time.Now()
	return now == now.Round(0)
}

func (s *schedule) reached(p *scheduledPoint, hits uint64) {
	if !inBubble() {
		return // the garbage collector runs a cleanup
	}
	s.mu.Lock()
	if hits < p.next || p.left == 0 {
		s.mu.Unlock()
		return
	}
	if p.next, p.left = hits+1+rand.Uint64N(p.gap), p.left-1; p.left == 0 {
		p.Hook.Store(nil)
	}
	factor := math.Pow(float64(p.longest/shortestPause), math.Sqrt(rand.Float64()))
	length := time.Duration(float64(shortestPause) * factor)
	s.pauses = append(s.pauses, pause{p.Name, time.Now(), length})
	s.mu.Unlock()
	s.onPause()
	time.Sleep(length)
}

// arm chooses the points for a burst. Either many pause once each, or a few pause repeatedly.
func (s *schedule) arm(r *rand.Rand) {
	type mode struct {
		share float64
		times int
	}
	m := oneOf(r, mode{0.02, 8}, mode{0.1, 2}, mode{0.3, 1}, mode{0.3, 1})
	longest := oneOf[time.Duration](r, 3, 8, 20) * time.Millisecond
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.points {
		hits, share := p.Hits.Load(), m.share
		if hits > p.lastHits {
			p.lastHits, p.hits, p.bursts = hits, p.hits+hits-p.lastHits, p.bursts+1
		}
		p.left, p.longest = m.times, longest
		if !strings.HasPrefix(p.Name, "ranges/") { // where reads and writes meet
			share /= 4
		}
		if s.focused {
			share, p.left = 1, 16
		} else if s.stall > 0 && r.IntN(100) == 0 {
			p.left, p.longest = 1, s.stall
		}
		p.gap = max(p.hits/max(p.bursts, 1)/uint64(p.left), 1)
		p.next = hits + 1 + r.Uint64N(p.gap)
		if p.Hook.Store(nil); r.Float64() < share {
			p.Hook.Store(&p.hook)
		}
	}
}

func (s *schedule) disarm() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.points {
		p.left = 0
		p.Hook.Store(nil)
	}
}

// between describes the pauses that overlap an interval.
func (s *schedule) between(from, to time.Time) (lines []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.pauses {
		if p.began.Before(to) && p.began.Add(p.length).After(from) {
			lines = append(lines, fmt.Sprintf("pause at %s for %v: %s", p.began.Format("04:05.000000"), p.length, p.point))
		}
	}
	return lines
}
