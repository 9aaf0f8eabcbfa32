package serving

import (
	"testing"
	"testing/synctest"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

func TestChecksFailWhileStartingCutOffOrStopping(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New("")
		observe := func(reached bool, want error) {
			t.Helper()
			s.Observe(reached)
			reply, _ := s.Check(t.Context(), &healthpb.HealthCheckRequest{})
			passes := reply.GetStatus() == healthpb.HealthCheckResponse_SERVING
			if s.Err() != want || passes != (want == nil) {
				t.Errorf("got %v and %v, want %v", s.Err(), reply, want)
			}
		}
		observe(false, errStarting)
		observe(true, nil)
		observe(false, nil)
		<-time.After(cutOffAfter)
		observe(false, errCutOff)
		observe(true, nil)
		s.Stop()
		observe(true, errStopping)
	})
}

func TestOnlyANodeBehindALoadBalancerDelaysItsStop(t *testing.T) {
	for _, c := range []struct {
		checks    int
		gap, want time.Duration
	}{{0, 0, 0}, {1, 0, 0}, {9, time.Hour, 0}, {3, time.Second, stopDelay}} {
		synctest.Test(t, func(t *testing.T) {
			s := New("")
			s.Observe(true)
			for range c.checks {
				s.CountCheck()
				<-time.After(c.gap)
			}
			if got := s.Stop(); got != c.want {
				t.Errorf("%d checks, %v apart: got %v, want %v", c.checks, c.gap, got, c.want)
			}
		})
	}
}
