package nodecmd

import (
	"runtime/debug"
	"sync"
	"time"
)

// A node collects garbage more often in two situations, which takes a tenth of its CPU time if it
// is busy:
//
//   - The replicas created at startup are long-lived, but their allocations are interleaved with
//     temporary ones. Freeing the temporary objects fragments the heap: with 50,000 replicas, each
//     replica wastes 3.4 KB on top of its 4.2 KB of live data.
//   - The marks of dormant replicas, and the driver's records of them, produce no garbage. Yet the
//     usual GOGC would reserve as much memory again for them. This does not apply while the node
//     loads many replicas: their garbage would keep the collector running over the whole heap, for
//     a third of the CPU time.
const (
	// The GOGC values in those situations.
	startPercent, crowdedPercent = 40, 30

	startTime = time.Minute
	// A node with fewer than manyReplicas has little to waste, and restores GOGC once it is ready.
	manyReplicas = 2000
	// manyDormant replicas take about as much memory as an idle node's memtables.
	manyDormant = 500_000
	// After manyLoads within a loadWindow, a node keeps the usual GOGC for busyTime.
	manyLoads, loadWindow, busyTime = 500, 10 * time.Second, time.Minute
)

// gcPolicy sets GOGC. It is safe for concurrent use.
type gcPolicy struct {
	mu               sync.Mutex
	usual, current   int
	started, crowded bool

	dormant, loads       int // the last count, and the sum of its decreases in this window
	windowEnd, busyUntil time.Time
}

// lowerGCPercent lowers GOGC until the node has started.
func lowerGCPercent() *gcPolicy {
	p := &gcPolicy{usual: debug.SetGCPercent(startPercent), current: startPercent}
	p.update(func() {})
	time.AfterFunc(startTime, func() { p.update(func() { p.started = true }) })
	return p
}

// ready takes the number of replicas with which the node has become ready.
func (p *gcPolicy) ready(replicas int) {
	p.update(func() { p.started = p.started || replicas < manyReplicas })
}

// noteDormant takes the current number of dormant replicas. It is called much more often than
// replicas are unloaded, so the decreases add up to nearly all loads.
func (p *gcPolicy) noteDormant(replicas int) { p.noteDormantAt(time.Now(), replicas) }

func (p *gcPolicy) noteDormantAt(now time.Time, replicas int) {
	p.update(func() {
		if now.After(p.windowEnd) {
			p.loads, p.windowEnd = 0, now.Add(loadWindow)
		}
		p.loads, p.dormant = p.loads+max(p.dormant-replicas, 0), replicas
		if p.loads >= manyLoads {
			p.busyUntil = now.Add(busyTime)
		}
		p.crowded = replicas >= manyDormant && now.After(p.busyUntil)
	})
}

func (p *gcPolicy) update(change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
	percent := p.usual // it may be lower than both, or off
	if p.crowded {
		percent = min(percent, crowdedPercent)
	} else if !p.started {
		percent = min(percent, startPercent)
	}
	if percent != p.current { // setting it stops the world
		p.current = percent
		debug.SetGCPercent(percent)
	}
}
