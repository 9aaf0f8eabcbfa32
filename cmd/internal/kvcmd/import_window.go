package kvcmd

import "time"

const (
	// firstWindow writes in flight saturate a nearby cluster. An adaptive window is never smaller.
	firstWindow = 256
	// maxAdaptiveWindow bounds the goroutines of an import. maxImportBytes bounds its records.
	maxAdaptiveWindow = 1 << 13
	// maxWindow is the largest value of --window.
	maxWindow = 1 << 14
	// maxPause is the largest number of rounds between two trials.
	maxPause = 64
)

// importWindow decides how many writes an import has in flight. It looks for the smallest number
// that gives the full throughput, because further writes only queue in front of other clients'.
//
// A round measures the mean latency of one window of writes. If the writes wait for the network,
// the latency does not depend on the window. If they wait for each other, it is proportional to the
// window. A trial therefore doubles or halves the window for one round. It succeeds if twice the
// window has less than 1.5 times the latency, or half the window less than two thirds, and the next
// trial then goes further. Otherwise the window returns to its size, and stays there for twice as
// many rounds as after the last failure.
//
// Comparing with the lowest latency would not work: that may be the latency of a nearer leader.
type importWindow struct {
	size  int
	fixed bool // by --window

	round  int           // identifies the writes that started in this round
	acks   int           // of those writes
	total  time.Duration // the sum of their latencies
	filled bool          // the window has held back a record in this round

	latency time.Duration // in the last round that was not a failed trial; 0 before the first
	before  int           // the size before this round, if it is a trial
	shrink  bool          // the direction of the next trial
	pause   int           // rounds between the last failed trial and the next
	wait    int           // how many of them are left
}

// newImportWindow returns a window of the given size, or an adaptive one for 0.
func newImportWindow(size int) importWindow {
	if size > 0 {
		return importWindow{size: size, fixed: true}
	}
	// The first round includes dials and range lookups, so no trial is compared with it.
	return importWindow{size: firstWindow, wait: 1}
}

// acknowledged records the latency of a write that started in the given round.
func (w *importWindow) acknowledged(round int, latency time.Duration) {
	if w.fixed || round != w.round {
		return
	}
	w.total += latency
	if w.acks++; w.acks == w.size {
		w.endRound(w.total / time.Duration(w.acks))
		w.round, w.acks, w.total, w.filled = w.round+1, 0, 0, false
	}
}

func (w *importWindow) endRound(latency time.Duration) {
	rose, fell := 2*latency >= 3*w.latency, 3*latency < 2*w.latency
	switch trial := w.before != 0; {
	case trial && (w.shrink && !fell || !w.shrink && rose):
		w.size, w.before, w.shrink = w.before, 0, !w.shrink
		w.pause = min(max(2*w.pause, 1), maxPause)
		w.wait = w.pause - 1
		return
	case trial:
		w.pause = 0
	case rose && w.size > firstWindow: // the cluster may have slowed down
		w.shrink, w.wait = true, 0
	}
	w.latency, w.before = latency, 0
	if w.wait > 0 {
		w.wait--
		return
	}
	w.shrink = w.size == maxAdaptiveWindow || w.shrink && w.size > firstWindow
	switch {
	case w.shrink:
		w.before, w.size = w.size, w.size/2
	case w.filled: // otherwise the input is the bottleneck
		w.before, w.size = w.size, w.size*2
	}
}
