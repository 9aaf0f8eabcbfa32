package server

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/auth"
	"github.com/flotilla-kv/flotilla/server/clocksync"
)

const tenMinutes = 10 * time.Minute

// timePeer is a fake peer that answers time requests.
type timePeer struct {
	adminpb.UnimplementedControlServer
	id     uint64
	offset time.Duration // error of its clock
	starts bool
	silent *atomic.Bool  // if nil, it always answers
	now    *atomic.Int64 // the scenario's true time
}

const timeCluster = 77

func (p timePeer) Time(
	_ context.Context, r *adminpb.TimeRequest,
) (*adminpb.TimeReply, error) {
	switch {
	case p.silent != nil && p.silent.Load():
		return nil, status.Error(codes.Unavailable, "silent")
	case r.GetClusterId() != timeCluster:
		return nil, otherCluster(timeCluster)
	}
	return &adminpb.TimeReply{
		ClusterId: timeCluster, NodeId: p.id, Settled: !p.starts,
		WallMillis: (time.Duration(p.now.Load()) + p.offset).Milliseconds(),
	}, nil
}

// clockScenario is one node with a skewed clock, and its fake peers. The test advances time
// manually, so it is independent of machine load.
type clockScenario struct {
	t     *testing.T
	now   atomic.Int64 // true time since the epoch, in nanoseconds
	shift atomic.Int64 // error of the node's wall clock
	keep  *clockKeeper
	nodes []*metapb.NodeDescriptor
	log   *logLines
}

type logLines struct {
	mu sync.Mutex
	b  strings.Builder
}

func (l *logLines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *logLines) count(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.b.String(), text)
}

// newClockScenario creates node 1. wrong is the initial error of its wall clock.
func newClockScenario(t *testing.T, wrong time.Duration, peers ...timePeer) *clockScenario {
	t.Helper()
	s := &clockScenario{t: t, log: &logLines{}}
	s.now.Store(int64(56 * 365 * 24 * time.Hour))
	s.nodes = []*metapb.NodeDescriptor{{NodeId: 1, Address: "nobody:1"}}
	for i, p := range peers {
		p.id, p.now = uint64(i+2), &s.now
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		srv := rpc.NewServer()
		adminpb.RegisterControlServer(srv, p)
		go func() { _ = srv.Serve(ln) }()
		t.Cleanup(srv.Stop)
		s.nodes = append(s.nodes, &metapb.NodeDescriptor{NodeId: p.id, Address: ln.Addr().String()})
	}
	s.shift.Store(int64(wrong))
	s.restart(0)
	return s
}

// restart starts a new process with the current clock skew.
func (s *clockScenario) restart(recorded hlc.Timestamp) {
	server := &Server{cfg: Config{Logger: slog.New(slog.NewTextHandler(s.log, nil))}.WithDefaults()}
	server.notice, server.auth = &notices{out: server.cfg.Notice}, &auth.Manager{}
	clock := osclock.NewDriven(func() (wall, monotonic time.Duration) {
		now := time.Duration(s.now.Load())
		return now + time.Duration(s.shift.Load()), now
	})
	server.clock = clock
	s.keep = newClockKeeper(server, clock)
	s.keep.startTimeout, s.keep.timeout = time.Minute, time.Minute
	s.keep.cluster, s.keep.self = timeCluster, 1
	s.keep.Init(1, recorded, clocksync.Anchor{}, func(clocksync.Anchor) error { return nil })
}

// synchronizeAlone is synchronize with a short timeout, for tests without a majority.
func (s *clockScenario) synchronizeAlone() {
	s.t.Helper()
	s.keep.startTimeout = 50 * time.Millisecond
	s.synchronize()
}

func (s *clockScenario) synchronize() {
	s.t.Helper()
	if err := s.keep.synchronize(s.t.Context(), s.nodes); err != nil {
		s.t.Fatal(err)
	}
}

// off returns the error of the node's smoothed clock.
func (s *clockScenario) off() time.Duration {
	return time.Duration(s.keep.clock.Wall())*time.Millisecond - time.Duration(s.now.Load())
}

func (s *clockScenario) wantOff(want time.Duration, when string) {
	s.t.Helper()
	if off := s.off(); (off - want).Abs() > clocksync.Tolerance {
		s.t.Fatalf("%s: the clock is off by %v, want %v", when, off, want)
	}
}

// check refreshes the clock, and then polls the peers if that is due.
func (s *clockScenario) check() {
	s.t.Helper()
	s.now.Add(int64(20 * time.Millisecond))
	s.keep.clock.Wall() // the clock adjusts itself at most once per 10 ms
	noErrors(s.t, s.keep.check(s.t.Context(), s.nodes))
}

// recordOf returns the bound that a node with a correct clock wrote some time ago.
func (s *clockScenario) recordOf(ago time.Duration) hlc.Timestamp {
	return hlc.New((time.Duration(s.now.Load()) - ago + boundWindow).Milliseconds(), 0)
}

// The clock jumps while the node runs, the node restarts, the clock is corrected, and the node
// restarts again.
func TestAWallClockThatJumpsByTenMinutesMovesNoTimestamp(t *testing.T) {
	t.Parallel()
	for _, jump := range []time.Duration{tenMinutes, -tenMinutes} {
		t.Run(jump.String(), func(t *testing.T) {
			t.Parallel()
			s := newClockScenario(t, 0, timePeer{}, timePeer{})
			s.synchronize()
			s.shift.Store(int64(jump))
			s.check()
			s.check()
			s.wantOff(0, "after the jump")
			if n := s.log.count("is ignored"); n != 1 {
				t.Fatalf("the jump was logged %d times", n)
			}
			if p := s.keep.problems(); len(p) != 1 || !strings.Contains(p[0], "wall clock differs") {
				t.Fatalf("problems %q", p)
			}
			recorded := s.recordOf(time.Second)
			s.restart(recorded)
			s.synchronize()
			s.wantOff(0, "restarted with the jump")
			bound := hlc.NewHybrid(s.keep.clock, initialTimestamp(s.keep.clock.Wall(), recorded),
				maxAhead)
			if next, _ := bound.NextBound(boundWindow); next > s.recordOf(-4*time.Second) {
				t.Fatalf("the bound followed the jump: %d s ahead of true time",
					next.Wall()/1000-int64(time.Duration(s.now.Load()).Seconds()))
			}
			s.check()
			s.shift.Store(0)
			s.check()
			s.wantOff(0, "after the correction")
			if s.log.count("agrees with the cluster's time again") != 1 || s.keep.problems() != nil {
				t.Fatalf("after the correction: problems %q", s.keep.problems())
			}
			s.restart(s.recordOf(time.Second))
			s.synchronize()
			s.wantOff(0, "restarted after the correction")
		})
	}
}

func TestAnUnsynchronizedNodeAdoptsTheMajoritysTime(t *testing.T) {
	t.Parallel()
	for _, wrong := range []time.Duration{tenMinutes, -tenMinutes} {
		var silent atomic.Bool
		silent.Store(true)
		s := newClockScenario(t, wrong, timePeer{silent: &silent}, timePeer{silent: &silent})
		s.synchronizeAlone()
		s.wantOff(wrong, "alone, with no recorded bound")
		if s.keep.Synchronized() {
			t.Fatal("synchronized without peers")
		}
		silent.Store(false)
		s.check()
		s.wantOff(0, "after the peers started")
		if !s.keep.Synchronized() || s.keep.Adoptions() != 1 {
			t.Fatalf("synchronized %v, adopted %d", s.keep.Synchronized(), s.keep.Adoptions())
		}
	}
}

// Without reachable peers, a node caps its time at the recorded bound, so that it does not persist
// the time of a wall clock that is ahead. It adopts its peers' time once they answer.
func TestAnIsolatedNodeStaysWithinItsRecordedBound(t *testing.T) {
	t.Parallel()
	var silent atomic.Bool
	silent.Store(true)
	s := newClockScenario(t, tenMinutes, timePeer{silent: &silent}, timePeer{silent: &silent})
	s.restart(s.recordOf(time.Second))
	s.synchronizeAlone()
	if off := s.off(); off > boundWindow {
		t.Fatalf("ahead by %v although no peer agreed", off)
	}
	if len(s.keep.problems()) == 0 || s.log.count("no other node has reported its time") != 1 {
		t.Fatal("the missing responses were not reported")
	}
	silent.Store(false)
	s.check()
	s.wantOff(0, "after the peers started")
}

func TestAClusterKeepsItsTimeWhenAllClocksAreSetBack(t *testing.T) {
	t.Parallel()
	// All three restart with correct clocks, but their recorded bounds are ten minutes ahead.
	ahead := tenMinutes - boundWindow
	s := newClockScenario(t, 0, timePeer{offset: ahead, starts: true}, timePeer{offset: ahead, starts: true})
	s.restart(s.recordOf(-ahead))
	s.synchronize()
	s.wantOff(ahead, "restarted")
	if s.keep.Lockout() != 0 {
		t.Fatal("locked out of a cluster that has the same time")
	}
}

// A lockout cannot be shortened, so the node reports its duration and the remedy.
func TestBoundAheadOfClusterTimeIsReportedWithARemedy(t *testing.T) {
	t.Parallel()
	s := newClockScenario(t, 0, timePeer{}, timePeer{})
	s.restart(s.recordOf(-tenMinutes))
	s.synchronize()
	s.wantOff(0, "restarted")
	wait := s.keep.Lockout()
	if wait < 9*time.Minute || wait > tenMinutes || s.log.count("remove this node's data") != 1 {
		t.Fatalf("locked out for %v", wait)
	}
	s.keep.CheckLockout(s.recordOf(0))
	if s.keep.Lockout() != 0 || s.log.count("has reached this node's clock") != 1 {
		t.Fatal("the end of the lockout was not detected")
	}
}

func TestANodeWithoutPeersContinuesFromItsBound(t *testing.T) {
	t.Parallel()
	s := newClockScenario(t, -tenMinutes)
	s.restart(s.recordOf(time.Second))
	s.synchronize()
	s.wantOff(-time.Second, "alone")
	if !s.keep.Synchronized() {
		t.Fatal("not synchronized")
	}
}

func TestTimeFromAnotherClusterIsIgnored(t *testing.T) {
	t.Parallel()
	s := newClockScenario(t, 0, timePeer{offset: tenMinutes}, timePeer{offset: tenMinutes})
	s.keep.cluster++
	s.synchronizeAlone()
	s.wantOff(0, "with peers from another cluster")
	if s.keep.Synchronized() {
		t.Fatal("synchronized with another cluster")
	}
}

func TestPeersArePolledInRingOrder(t *testing.T) {
	t.Parallel()
	k := &clockKeeper{self: 30}
	var nodes []*metapb.NodeDescriptor
	for i := range uint64(40) {
		nodes = append(nodes, &metapb.NodeDescriptor{NodeId: i + 1, Address: fmt.Sprint("n", i+1)})
	}
	addrs, known := k.peersToPoll(nodes)
	if len(addrs) != maxTimePeers || known != maxTimePeers+1 || addrs[0] != "n31" ||
		addrs[10] != "n1" {
		t.Fatalf("polls %v, known %d", addrs, known)
	}
	k.self = ids.NodeID(99) // not in the list yet
	if addrs, known := k.peersToPoll(nodes[:2]); len(addrs) != 2 || known != 3 {
		t.Fatalf("polls %v, known %d", addrs, known)
	}
}
