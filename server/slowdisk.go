package server

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

// Every write waits for its leader's disk, but only for the faster half of the followers' disks. A
// slow disk therefore matters most on a leader, so a node whose syncs are far slower than those of
// most other nodes transfers its leaders away.
//
// Each node times the syncs of its journal. Even an idle node syncs its clock bound every two
// seconds, so a node without leaders notices when its disk recovers. A node queries its peers only
// if its syncs take at least slowSync, so a healthy cluster sends no extra messages.

const (
	slowDiskAlarm = string(finding.SlowDisk)

	syncSampleEvery = 2 * time.Second
	// syncSamples is the number of samples whose median is the node's sync time. A single long
	// stall or process pause does not affect the median.
	syncSamples = 5

	// The node acts once finding.IsSlowDisk holds in slowChecks consecutive checks. Several checks
	// are needed because the medians of nodes that become slow together may lag each other.
	slowSync   = finding.SlowSync
	slowFactor = finding.SlowFactor
	slowChecks = 4
	// A disk has recovered once its sync time stays below half of either threshold above for
	// slowHoldDown. The period is longer if the disk has been slow repeatedly (see holdDown).
	slowHoldDown = 20 * time.Second

	maxComparedPeers = 8
)

// syncTimer estimates the node's typical sync duration from the store's cumulative sync counters.
type syncTimer struct {
	// typical is the median sample as a time.Duration, or 0 while unknown. It is the only field
	// that other goroutines read.
	typical atomic.Int64

	count   uint64
	sum     time.Duration
	samples []time.Duration // mean sync time of each recent interval that had a sync
}

func (t *syncTimer) load() time.Duration { return time.Duration(t.typical.Load()) }

// sample records the store's counters at the end of an interval.
func (t *syncTimer) sample(count uint64, sum time.Duration) {
	if count == t.count {
		return
	}
	t.samples = append(t.samples, (sum-t.sum)/time.Duration(count-t.count))
	t.count, t.sum = count, sum
	if len(t.samples) > syncSamples {
		t.samples = slices.Delete(t.samples, 0, 1)
	}
	if len(t.samples) > syncSamples/2 {
		t.typical.Store(int64(max(upperMedian(t.samples), 1)))
	}
}

func upperMedian(d []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(d))[len(d)/2]
}

// slowDiskDetector decides whether this node's disk is slow. It is a state machine driven by calls
// to check.
type slowDiskDetector struct {
	peers      func() []time.Duration // returns the known sync times of other nodes
	wakeupTime func() time.Duration   // how long a runnable goroutine waits for a CPU

	slow     bool
	others   time.Duration // the sync time of most other nodes, when last compared
	streak   int           // consecutive checks that found the disk slow, before the alarm
	lastSlow time.Time
	damper   holdDown
}

// check updates d.slow, given this node's sync time.
func (d *slowDiskDetector) check(now time.Time, own time.Duration) {
	if d.slow {
		// Without peers to compare with, there is no evidence of a recovery.
		if 2*own >= slowSync && (!d.compare() || 2*own >= slowFactor*d.others) {
			d.lastSlow = now
		} else if now.Sub(d.lastSlow) >= d.damper.hold {
			d.slow, d.damper.ended = false, now
		}
		return
	}
	if own < slowSync || !d.compare() || !finding.IsSlowDisk(own, d.others, d.wakeupTime()) {
		d.streak = 0
		return
	}
	if d.streak++; d.streak == slowChecks {
		d.slow, d.streak, d.lastSlow = true, 0, now
		d.damper.begin(now, slowHoldDown)
	}
}

// compare updates d.others, and reports whether any peer has answered. It takes the upper median,
// so this node is an outlier only if more than half of its peers are fast. Otherwise most quorums
// have a slow disk anyway, and moving leaders would gain little.
func (d *slowDiskDetector) compare() bool {
	peers := d.peers()
	if len(peers) == 0 {
		return false
	}
	d.others = upperMedian(peers)
	return true
}

// reportSlowDisk keeps an alarm raised while this node's disk is slow.
func (n *node) reportSlowDisk(ctx context.Context) error {
	d := slowDiskDetector{
		peers:      func() []time.Duration { return n.peerSyncTimes(ctx) },
		wakeupTime: func() time.Duration { return max(wakeupTime(ctx), n.cpu.load().SyncDelay()) },
	}
	return ctxtime.Every(ctx, syncSampleEvery, func() {
		n.syncTime.sample(n.store.SyncTimes())
		own, now := n.syncTime.load(), time.Now()
		if n.shortOfCPU() && !d.slow { // the sync times say little about the disk
			d.streak = 0
			return
		}
		d.check(now, own)
		switch {
		case !d.slow:
			if n.s.alarms.Clear(slowDiskAlarm) {
				n.cfg.Logger.Info("the disk is no longer slow", "took", own)
			}
		case d.lastSlow.Equal(now): // during the hold-down, keep the times that raised the alarm
			if a := alarmForSlowDisk(own, d.others); n.s.alarms.Raise(slowDiskAlarm, a) {
				n.cfg.Logger.Warn("this node " + a.Text)
			}
		}
	})
}

func alarmForSlowDisk(own, others time.Duration) alarm.Alarm {
	const precision = 100 * time.Microsecond
	return alarm.Alarm{
		Text: fmt.Sprintf("has a slow disk and is transferring its leaders away: a sync takes %v, compared with %v on other nodes: %s",
			own.Round(time.Millisecond), max(others.Round(precision), precision),
			finding.SlowDisk.Remedy()),
		Severity: alarm.Warning, ShedLeaders: true,
	}
}

// peerSyncTimes asks a random sample of the other nodes for their sync times. Nodes that have just
// started report none.
func (n *node) peerSyncTimes(ctx context.Context) (times []time.Duration) {
	peers := n.registry.Peers()
	rand.Shuffle(len(peers), func(i, j int) { peers[i], peers[j] = peers[j], peers[i] })
	for _, s := range n.admin.ProbePeers(ctx, peers[:min(len(peers), maxComparedPeers)]) {
		if s.GetSyncSeconds() > 0 {
			times = append(times, time.Duration(s.GetSyncSeconds()*float64(time.Second)))
		}
	}
	return times
}

// wakeupTime estimates scheduling latency as the average time by which short sleeps overrun.
// Together the sleeps span one period of a container's CPU quota, so that throttling is included.
func wakeupTime(ctx context.Context) time.Duration {
	const sleeps, each = 20, 5 * time.Millisecond
	began := time.Now()
	for range sleeps {
		ctxtime.Sleep(ctx, each)
	}
	return time.Since(began)/sleeps - each
}
