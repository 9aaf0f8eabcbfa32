package etcd

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// An etcd member learns from Raft whether it has a leader. A Flotilla node may have no replica of a
// keyspace, or may reach its leader only through another node, so it relies on responses instead.
// Every response from a keyspace shows that its leader is reachable. If responses stop while calls
// or streams are waiting, the monitor sends a probe. If there is still no response after a timeout,
// this node considers the keyspace leaderless. noleader.go describes the effect on clients.
//
// Time is counted in ticks, so that a process pause is not mistaken for a partition.

const (
	defaultTick = 250 * time.Millisecond

	// suspectTicks is the probe timeout while Config.LeaderSuspect is true. It equals etcd's
	// election timeout; a normal failover takes a third of that.
	suspectTicks = 4
	// unansweredTicks is the probe timeout otherwise. It is longer because the cause may be
	// overload or a slow link.
	unansweredTicks = 20
	// streamTicks is how long streams stay open after the leader is lost, because reopening a watch
	// costs a client more than retrying a call.
	streamTicks = 10
	// requestTicks is requestTimeout in ticks.
	requestTicks = int(requestTimeout / defaultTick)
	// quietTicks is the interval between probes of a keyspace that has only idle streams.
	quietTicks = 6
	// unusedTicks is how long the monitor remembers a keyspace without calls and streams.
	unusedTicks = 40
)

// errLeaderLost interrupts the reads that are in flight when a keyspace loses its leader.
var errLeaderLost = errors.New("the leader is unreachable")

// leaderMonitor tracks whether the leaders of the keyspaces in use are reachable. It also enforces
// call timeouts, which avoids a timer per call.
type leaderMonitor struct {
	s    *Server
	tick time.Duration

	mu        sync.Mutex
	keyspaces map[string]*leaderState // by head; the tick loop runs while there are any
}

// leaderState is the monitor's view of one keyspace, guarded by leaderMonitor.mu.
type leaderState struct {
	head    []byte
	calls   map[*pendingCall]struct{}
	streams map[*monitoredStream]struct{} // streams that require a leader

	silent int // ticks since the last response
	unused int // ticks since the last call or stream
	// unanswered is 1 plus the number of ticks since the first unanswered probe, or 0 if there is
	// no such probe.
	unanswered  int
	cancelProbe context.CancelFunc // nil if no probe is in flight
	lost        bool
	lostTicks   int
	// decided is non-nil while new calls must wait. It is closed when the next response arrives or
	// the leader is declared lost.
	decided chan struct{}
}

// pendingCall is a request that is waiting for a leader, or for the leader's response.
type pendingCall struct {
	state  *leaderState
	cancel context.CancelCauseFunc
	ticks  int
	// scan is set for a potentially large read, which is exempt from the timeout while there is a
	// leader. etcd does not limit the duration of such reads either.
	scan bool
	// interruptible is set if the call should be cancelled with errLeaderLost when the leader is
	// declared lost.
	interruptible bool
}

// stateLocked returns the state of a keyspace that is about to be used.
func (m *leaderMonitor) stateLocked(head []byte) *leaderState {
	k := m.keyspaces[string(head)]
	if k == nil {
		if len(m.keyspaces) == 0 {
			m.keyspaces = map[string]*leaderState{}
			m.s.running.Go(m.run)
		}
		k = &leaderState{
			head: bytes.Clone(head), silent: 1,
			calls: map[*pendingCall]struct{}{}, streams: map[*monitoredStream]struct{}{},
		}
		m.keyspaces[string(head)] = k
	}
	k.unused = 0
	// Hold back new calls while the leader may be unreachable. A write that was sent and gets no
	// response has an unknown outcome, whereas an unsent write can be rejected safely. The check is
	// skipped if the leader has responded during this tick.
	if k.silent > 0 && k.decided == nil && m.suspect(k) {
		k.decided = make(chan struct{})
		m.probeLocked(k)
	}
	return k
}

func (m *leaderMonitor) suspect(k *leaderState) bool {
	return m.s.cfg.LeaderSuspect != nil && m.s.cfg.LeaderSuspect(k.head)
}

// begin registers a call. If decided is not nil, the caller must wait for it to be closed and then
// call status.
func (m *leaderMonitor) begin(head []byte, c *pendingCall) (lost bool, decided <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	c.state = m.stateLocked(head)
	c.state.calls[c] = struct{}{}
	return c.state.lost, c.state.decided
}

// status returns the same results as begin, for a keyspace that already has a registered call or
// stream.
func (m *leaderMonitor) status(k *leaderState) (lost bool, decided <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return k.lost, k.decided
}

// end unregisters a call. answered indicates that the leader responded to it.
func (m *leaderMonitor) end(c *pendingCall, answered bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(c.state.calls, c)
	if answered {
		c.state.answered()
	}
}

func (k *leaderState) answered() {
	k.silent, k.unanswered, k.lost, k.lostTicks = 0, 0, false, 0
	if k.decided != nil {
		close(k.decided)
		k.decided = nil
	}
}

// fromLeader reports whether the result of Backend.Do shows that the leader is reachable.
func fromLeader(resp *kv.Response, err error) bool {
	return err == nil && resp.Code != kv.CodeUnavailable && resp.Code != kv.CodeNotLeader &&
		resp.Code != kv.CodeWrongRange && resp.Code != kv.CodeUnknownOutcome
}

func (m *leaderMonitor) probe(k *leaderState) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.probeLocked(k)
}

// probeLocked sends a probe unless one is in flight. The probe is a point read, so it is not queued
// behind scans, and it does not count against maxRequests.
func (m *leaderMonitor) probeLocked(k *leaderState) {
	k.unanswered = max(k.unanswered, 1)
	if k.cancelProbe != nil {
		return
	}
	ctx, cancel := context.WithTimeout(m.s.ctx, requestTimeout)
	k.cancelProbe = cancel
	m.s.running.Go(func() {
		defer cancel()
		resp, err := m.s.doAtLeader(ctx, k.head, statusQuery(k.head))
		m.mu.Lock()
		defer m.mu.Unlock()
		k.cancelProbe = nil
		if fromLeader(resp, err) {
			m.s.terms.observe(k.head, resp)
			k.answered()
		}
	})
}

// run ticks until no keyspace is in use.
func (m *leaderMonitor) run() {
	ticker := time.NewTicker(m.tick)
	defer ticker.Stop()
	for {
		select {
		case <-m.s.ctx.Done():
			return
		case <-ticker.C:
			if !m.step() {
				return
			}
		}
	}
}

// step processes one tick. It reports whether any keyspace is still in use.
func (m *leaderMonitor) step() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for head, k := range m.keyspaces {
		if len(k.calls)+len(k.streams) > 0 {
			k.unused = 0
		} else if k.unused++; k.unused > unusedTicks {
			if k.cancelProbe != nil {
				k.cancelProbe()
			}
			delete(m.keyspaces, head)
			continue
		}
		m.checkLocked(k)
		for c := range k.calls {
			if !c.scan || k.lost {
				c.ticks++
			}
			if c.ticks > requestTicks {
				c.cancel(rpctypes.ErrGRPCTimeout)
			}
		}
	}
	return len(m.keyspaces) > 0
}

// checkLocked probes a silent keyspace, and declares its leader lost when probes go unanswered.
func (m *leaderMonitor) checkLocked(k *leaderState) {
	if k.silent++; k.silent == 1 || k.unanswered+len(k.calls)+len(k.streams) == 0 {
		return
	}
	suspect, waited := m.suspect(k), k.unanswered
	if waited == 0 && len(k.calls) == 0 && k.silent <= quietTicks && !suspect {
		return
	}
	k.unanswered++
	m.probeLocked(k)
	switch {
	case k.lost:
		if k.lostTicks++; k.lostTicks >= streamTicks {
			for stream := range k.streams {
				stream.interrupt(rpctypes.ErrGRPCNoLeader)
			}
		}
	case waited >= unansweredTicks || waited >= suspectTicks && suspect:
		k.lost = true
		if k.decided != nil {
			close(k.decided)
		}
		k.decided = make(chan struct{})
		for c := range k.calls {
			if c.interruptible {
				c.cancel(errLeaderLost)
			}
		}
	}
}

// addStream registers a stream that requires a leader.
func (m *leaderMonitor) addStream(head []byte, stream *monitoredStream) *leaderState {
	m.mu.Lock()
	defer m.mu.Unlock()
	k := m.stateLocked(head)
	k.streams[stream] = struct{}{}
	return k
}

func (m *leaderMonitor) removeStream(k *leaderState, stream *monitoredStream) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(k.streams, stream)
}

// isLost reports whether a keyspace is known to have no reachable leader.
func (m *leaderMonitor) isLost(head []byte) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	k := m.keyspaces[string(head)]
	return k != nil && k.lost
}
