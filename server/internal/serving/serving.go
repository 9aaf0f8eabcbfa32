// Package serving holds the state behind the health checks that load balancers use, so that all of
// a node's ports give the same response.
package serving

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

const (
	// cutOffAfter is how long a node passes without reaching a leader. It outlasts an election.
	cutOffAfter = 5 * time.Second
	// stopDelay is how long load balancers get to notice that a node is stopping. With its
	// defaults, haproxy needs three checks, 2 s apart.
	stopDelay = 7 * time.Second
	// A load balancer is assumed after minChecks passed checks, at most maxCheckGap apart. A script
	// that waits for the node to start ends at the first.
	minChecks   = 3
	maxCheckGap = 35 * time.Second
)

var (
	errStarting = errors.New("waiting: the leader of the system range has not answered yet")
	errCutOff   = errors.New("cut off: this node reaches no leader of any range; check the network and the other nodes")
	errStopping = errors.New("stopping: this node is handing over its leaders")
)

// ErrOffline means that the node is sound, but its cluster refuses clients.
var ErrOffline = errors.New("offline: the cluster refuses clients; see flotilla mode")

// State records whether a node should get requests, and implements gRPC's health service. It is
// safe for concurrent use.
type State struct {
	*health.Server
	services []string

	mu        sync.Mutex // held while calling Server, so that watchers see changes in order
	err       error
	sound     error // what err is while the node reaches a leader
	reached   time.Time
	lastCheck time.Time
	checks    int
}

// New returns the state of a starting node, which it reports under the given gRPC service names.
func New(services ...string) *State {
	s := &State{Server: health.NewServer(), services: services}
	s.set(errStarting)
	return s
}

func (s *State) set(err error) {
	if s.err == err || s.err == errStopping {
		return
	}
	s.err = err
	status := healthpb.HealthCheckResponse_SERVING
	if err != nil {
		status = healthpb.HealthCheckResponse_NOT_SERVING
	}
	for _, name := range s.services {
		s.SetServingStatus(name, status)
	}
}

// Observe records whether the node has just reached the leader of any range.
func (s *State) Observe(reached bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if reached {
		s.reached = time.Now()
		s.set(s.sound)
	} else if (s.err == nil || s.err == ErrOffline) && time.Since(s.reached) >= cutOffAfter {
		s.set(errCutOff)
	}
}

// SetOffline records the cluster's mode, which takes effect with the next Observe.
func (s *State) SetOffline(offline bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sound = nil
	if offline {
		s.sound = ErrOffline
	}
}

// SinceReached returns the time since the node last reached a leader.
func (s *State) SinceReached() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Since(s.reached)
}

// Err returns why the node should get no requests, or nil.
func (s *State) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// CountCheck records a health check, which may have come from a load balancer.
func (s *State) CountCheck() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return
	}
	if time.Since(s.lastCheck) > maxCheckGap {
		s.checks = 0
	}
	s.checks, s.lastCheck = min(s.checks+1, minChecks), time.Now()
}

// Check implements healthpb.HealthServer.
func (s *State) Check(
	ctx context.Context, req *healthpb.HealthCheckRequest,
) (*healthpb.HealthCheckResponse, error) {
	s.CountCheck()
	return s.Server.Check(ctx, req)
}

// Stop makes all later checks fail. It returns how long the node must keep its ports open, which is
// 0 unless a load balancer has it in rotation.
func (s *State) Stop() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	inRotation := s.err == nil && s.checks == minChecks && time.Since(s.lastCheck) <= maxCheckGap
	s.set(errStopping)
	if inRotation {
		return stopDelay
	}
	return 0
}
