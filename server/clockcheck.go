package server

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/clocksync"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
	"github.com/flotilla-kv/flotilla/server/metrics"
)

const (
	timeTimeout = clocksync.QueryTimeout
	// maxTimePeers limits how many peers a node polls.
	maxTimePeers = 16

	// anchorRecord is the node-local record that holds the clocksync.Anchor.
	anchorRecord = "clock"

	clusterTimeAlarm = "cluster_time"
	systemClockAlarm = "system_clock"
	clockRateAlarm   = "clock_rate"

	// maxClockSlew is the error of a clock's rate that leases and sessions allow for.
	maxClockSlew = 0.025
	// clockRateAlarmFor outlasts a fast slew, which may take only seconds.
	clockRateAlarmFor = time.Hour
)

// clockKeeper drives a clocksync.Agreement over gRPC.
type clockKeeper struct {
	*clocksync.Agreement
	s            *Server
	clock        *osclock.Clock
	startTimeout time.Duration // clocksync.StartTimeout, except in tests
	timeout      time.Duration // timeTimeout, except in tests
	cluster      uint64
	self         ids.NodeID
	kick         signal.Signal // a poll may be due
	polling      signal.Mutex  // held during a poll, whose votes a step would invalidate
	lastFastSlew time.Duration // on the monotonic clock; owned by run

	trips atomic.Pointer[pollTrips] // never nil
}

func newClockKeeper(s *Server, clock *osclock.Clock) *clockKeeper {
	k := &clockKeeper{
		Agreement: clocksync.NewAgreement(clock, s.cfg.Logger), s: s, clock: clock,
		startTimeout: clocksync.StartTimeout, timeout: timeTimeout, kick: signal.New(),
	}
	k.trips.Store(&pollTrips{})
	return k
}

// begin sets the node's cluster ID, node ID and persisted clock bound, and loads its anchor. It
// must be called before any time request is sent or served.
func (k *clockKeeper) begin(cluster uint64, self ids.NodeID, recorded hlc.Timestamp) {
	var anchor clocksync.Anchor
	data, err := k.s.store.State().GetLocal(anchorRecord)
	if err == nil && len(data) > 0 {
		err = json.Unmarshal(data, &anchor)
	}
	if err != nil {
		k.s.cfg.Logger.Warn("cannot read the saved cluster time; relying on the other nodes and the system clock", "error", err)
	}
	k.cluster, k.self = cluster, self
	k.Init(self, recorded, anchor, func(a clocksync.Anchor) error {
		data, _ := json.Marshal(a) // encoding strings and integers cannot fail
		return saveLocal(k.s.store, anchorRecord, data)
	})
}

// wall returns the cluster time, or an unsynchronized node's estimate of it.
func (k *clockKeeper) wall() int64 { return k.Time().Wall }

func (k *clockKeeper) pollNow() {
	k.RequestPoll()
	k.kick.Give()
}

// peersToPoll returns the addresses to poll, and the number of voting nodes including this one. It
// starts after this node in ring order, to spread the load.
func (k *clockKeeper) peersToPoll(nodes []*metapb.NodeDescriptor) (addrs []string, known int) {
	start := 0
	for i, n := range nodes {
		if ids.NodeID(n.GetNodeId()) == k.self {
			start = i
		}
	}
	for i := range nodes {
		n := nodes[(start+i)%len(nodes)]
		if ids.NodeID(n.GetNodeId()) != k.self && n.GetAddress() != "" &&
			len(addrs) < maxTimePeers {
			addrs = append(addrs, n.GetAddress())
		}
	}
	return addrs, len(addrs) + 1
}

// synchronize agrees on the time with the other nodes at startup, before the hybrid clock is
// created. It returns once a majority agrees or the start timeout expires, and fails only if ctx is
// done or the disk fails.
func (k *clockKeeper) synchronize(ctx context.Context, nodes []*metapb.NodeDescriptor) error {
	addrs, known := k.peersToPoll(nodes)
	began := time.Now()
	polling, cancel := context.WithTimeout(ctx, k.startTimeout)
	answers := make(chan timedVote)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	for _, addr := range addrs {
		wg.Go(func() { k.queryUntilAnswered(polling, addr, answers) })
	}
	var votes []clocksync.Vote
	for timedOut := false; !k.Start(votes, known, timedOut); {
		select {
		case v := <-answers:
			votes = append(votes, v.Vote)
			k.trips.Store(&pollTrips{longest: max(k.trips.Load().longest, v.roundTrip)})
		case <-polling.Done():
			timedOut = true
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	if !k.Synchronized() {
		k.s.notice.print("no other node has reported its time; continuing with this node's clock")
	} else if known > 1 {
		k.s.cfg.Logger.Info("synchronized the clock with the other nodes", "node", k.self,
			"offset", k.InitialOffset(), "took", time.Since(began))
	}
	k.updateAlarms()
	return k.SaveAnchor()
}

type timedVote struct {
	clocksync.Vote
	roundTrip time.Duration
}

func (k *clockKeeper) queryUntilAnswered(
	ctx context.Context, addr string, answers chan<- timedVote,
) {
	for ; ctx.Err() == nil; ctxtime.Sleep(ctx, clocksync.RetryInterval) {
		if v, roundTrip, err := k.query(ctx, addr); err == nil {
			select {
			case answers <- timedVote{v, roundTrip}:
			case <-ctx.Done():
			}
			return
		}
	}
}

// run monitors the wall clock of a running node until ctx ends.
func (k *clockKeeper) run(
	ctx context.Context, h *hlc.Hybrid, nodes func() []*metapb.NodeDescriptor,
) error {
	ticker := time.NewTicker(clocksync.CheckInterval)
	defer ticker.Stop()
	rate := osclock.NewRateMeter(k.clock)
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		case <-k.kick:
		}
		k.checkRate(rate.Slew())
		known := nodes()
		if err := k.check(ctx, known); err != nil {
			return err
		}
		if len(known) > 1 {
			k.CheckLockout(h.Peek())
		}
	}
}

// check polls the peers if a poll is due, and keeps the alarms and the anchor current.
func (k *clockKeeper) check(ctx context.Context, nodes []*metapb.NodeDescriptor) error {
	k.polling.Lock()
	defer k.polling.Unlock()
	if k.PollDue() {
		addrs, known := k.peersToPoll(nodes)
		if votes := k.queryAll(ctx, addrs); ctx.Err() == nil {
			if err := k.Update(votes, known); err != nil {
				return err
			}
		}
	}
	k.updateAlarms()
	return k.SaveAnchor()
}

// updateAlarms reports a large skew as a problem. A small one ends by itself, and one wrong system
// clock affects no data, so those are only warnings.
func (k *clockKeeper) updateAlarms() {
	skew, small := k.DescribeSkew()
	switch {
	case skew == "":
		k.s.alarms.Clear(clusterTimeAlarm)
	case small:
		k.s.alarms.Raise(clusterTimeAlarm, alarm.Alarm{Text: skew})
	default:
		k.s.alarms.Raise(clusterTimeAlarm, alarm.Alarm{Text: skew, Severity: alarm.Problem})
	}
	if step := k.clock.Step(); step == 0 || skew != "" || !k.Synchronized() {
		k.s.alarms.Clear(systemClockAlarm)
	} else {
		text := fmt.Sprintf("has a system clock that differs from the cluster time by %v: check the time synchronization of all machines", step.Round(time.Second))
		k.s.alarms.Raise(systemClockAlarm, alarm.Alarm{Text: text})
	}
}

// checkRate warns of a time daemon that slews the clock too fast, as chrony may by default.
func (k *clockKeeper) checkRate(slew float64) {
	now := k.clock.Monotonic()
	if math.Abs(slew) <= maxClockSlew {
		if now-k.lastFastSlew >= clockRateAlarmFor {
			k.s.alarms.Clear(clockRateAlarm)
		}
		return
	}
	k.lastFastSlew = now
	text := fmt.Sprintf(`had its clock slewed by %+.1f%% within the last hour, and leases and sessions allow for %.1f%%: set "maxslewrate 10000" in chrony.conf on all machines`, 100*slew, 100*maxClockSlew)
	isNew := k.s.alarms.Raise(clockRateAlarm, alarm.Alarm{Text: text})
	if isNew {
		k.s.cfg.Logger.Warn("this node "+text, "node", k.self)
	}
}

// queryAll queries every address once, concurrently.
func (k *clockKeeper) queryAll(ctx context.Context, addrs []string) []clocksync.Vote {
	var mu sync.Mutex
	var votes []clocksync.Vote
	var trips pollTrips
	var wg sync.WaitGroup
	for _, addr := range addrs {
		wg.Go(func() {
			v, roundTrip, err := k.query(ctx, addr)
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				votes, trips.longest = append(votes, v), max(trips.longest, roundTrip)
			}
			if err != nil || roundTrip > roundtrip.TooLong {
				trips.doubtful = append(trips.doubtful, addr)
			}
		})
	}
	wg.Wait()
	k.trips.Store(&trips)
	return votes
}

// emitClock emits the clock agreement metrics.
func (k *clockKeeper) emitClock(e metrics.Emitter) {
	e.Flag("clock_settled", "Whether another node has confirmed this node's time since the start.",
		k.Synchronized())
	e.Counter("clock_adoptions", "Times that this node changed its time to that of the other nodes.",
		k.Adoptions())
	e.Gauge("clock_shut_out_seconds", "Time for which other nodes will still refuse this node's messages because its recorded time is ahead of theirs; otherwise 0.",
		k.Lockout().Seconds())
}

func (k *clockKeeper) problems() []string { return k.Problems() }

// timeReply answers a peer's time request.
func (k *clockKeeper) timeReply(r *adminpb.TimeRequest) (*adminpb.TimeReply, error) {
	if r.GetClusterId() != k.cluster {
		return nil, otherCluster(k.cluster)
	}
	t := k.Time()
	if !t.Synchronized || r.GetSteppedMillis() > t.Stepped {
		k.pollNow() // the caller is up, so a poll can succeed now
	} else if r.GetSkewed() && k.Skew() == 0 {
		k.RequestPoll()
	}
	return &adminpb.TimeReply{
		ClusterId: k.cluster, NodeId: uint64(k.self), WallMillis: t.Wall, Settled: t.Synchronized,
		Guessed: t.Guessed, SystemMillis: t.System, FloorMillis: t.Floor, SteppedMillis: t.Stepped,
		SkippedMillis: t.Skipped, SkewedSinceMillis: t.SkewedSince, DoubtMillis: t.Doubts,
		Nonce: k.s.store.Identity().Record().Nonce, NewestVersion: uint64(k.s.cfg.Newest),
	}, nil
}
