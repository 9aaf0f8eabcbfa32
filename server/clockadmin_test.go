package server

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// skewedNode starts a node, and then sets its system clock.
func skewedNode(t *testing.T, by time.Duration) (*testNode, *client.Client) {
	t.Helper()
	var shift atomic.Int64
	n := launch(t, testConfig(t), func(s *Server) {
		s.clock = osclock.NewShifted(func() time.Duration { return time.Duration(shift.Load()) })
		s.clocks = newClockKeeper(s, s.clock)
	})
	c := openClient(t, n)
	eventually(t, "a write with a TTL", func(ctx context.Context) error {
		_, err := c.PutWith(ctx, []byte("before"), nil, client.TTL(tenMinutes))
		return err
	})
	last, err := c.Get(t.Context(), []byte("before"))
	noErrors(t, err)
	wait.For(t, "the clock to pass the write", func() bool {
		return n.server.clock.Wall() > last.Version.Time().UnixMilli()
	})
	shift.Store(int64(by))
	eventually(t, "the skew to be a problem", func(context.Context) error {
		all := fmt.Sprint(n.server.node.Load().localStatus().GetProblems())
		if !strings.Contains(all, "the system clocks") {
			return errors.New(all)
		}
		return nil
	})
	_, err = c.Get(t.Context(), []byte("before"), client.AtTime(time.Now().Add(by)))
	wantInvalid(t, err, "differs from the system clocks")
	return n, c
}

func wantInvalid(t *testing.T, err error, text string) {
	t.Helper()
	if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), text) {
		t.Fatalf("got %v, want an error about %q", err, text)
	}
}

func TestAStepKeepsTheRemainingTTLs(t *testing.T) {
	t.Parallel()
	n, c := skewedNode(t, time.Hour)
	ctx := t.Context()
	_, err := c.PutWith(ctx, []byte("fixed"), nil, client.ExpiresAt(time.Now().Add(2*time.Hour)))
	wantInvalid(t, err, "flotilla clock sync")
	before, err := c.Get(ctx, []byte("before"))
	noErrors(t, err)

	n.server.clocks.Pause(1)
	during := make(chan error, 1)
	go func() {
		_, err := c.PutWith(ctx, []byte("during"), nil, client.TTL(tenMinutes))
		during <- err
	}()
	_, err = c.Put(ctx, []byte("permanent"), nil)
	noErrors(t, err)
	keys, err := clockstep.Run(ctx, c, time.Hour, wait.Timeout)
	noErrors(t, err)
	noErrors(t, <-during)
	after, err := c.Get(ctx, []byte("before"))
	noErrors(t, err)
	if moved := after.Expires.Sub(before.Expires); keys != 1 || moved != time.Hour {
		t.Fatalf("moved %d expiries by %v", keys, moved)
	}
	r, err := c.Get(ctx, []byte("during"))
	if err != nil || r.Version.Time().Sub(before.Version.Time()) < time.Hour {
		t.Fatalf("the paused write did not wait for the step: %v, %v", r, err)
	}
	c = openClient(t, n)
	_, err = c.Get(ctx, []byte("before"), client.AtTime(r.Version.Time()))
	noErrors(t, err)
	_, err = c.Get(ctx, []byte("before"), client.AtTime(r.Version.Time().Add(-tenMinutes)))
	wantInvalid(t, err, "differed from the system clocks")
}

func TestTimeThatHasPassedExpiresOnlyEarlierKeys(t *testing.T) {
	t.Parallel()
	_, c := skewedNode(t, time.Hour)
	ctx := t.Context()
	_, err := c.PutWith(ctx, []byte("after"), nil, client.TTL(tenMinutes))
	noErrors(t, err)
	_, err = clockstep.Advance(ctx, c, time.Hour, wait.Timeout)
	noErrors(t, err)
	_, err = c.Get(ctx, []byte("after"))
	noErrors(t, err)
	if r, err := c.Get(ctx, []byte("before")); !errors.Is(err, client.ErrNotFound) {
		t.Fatalf("a key outlived its TTL: %v, %v", r, err)
	}
	r, err := clockstep.Show(ctx, c, wait.Timeout)
	if err != nil || r.GetSkewMillis() != 0 || r.GetSkippedMillis() != 0 {
		t.Fatalf("got %v, %v; want no skew, and nothing for restores to add", r, err)
	}
}

func TestAFastSlewNamesTheSettingForAnHour(t *testing.T) {
	t.Parallel()
	s := newClockScenario(t, 0)
	for i, step := range []struct {
		slew  float64
		warns bool
	}{{0.01, false}, {1.0 / 12, true}, {0, true}, {0, false}, {-1.0 / 12, true}} {
		s.now.Add(int64(clockRateAlarmFor / 2))
		s.keep.checkRate(step.slew)
		if all := fmt.Sprint(s.keep.s.alarms.Active()); strings.Contains(all, "maxslewrate") != step.warns {
			t.Errorf("step %d: alarms %s", i, all)
		}
	}
}

func TestAFixedExpiryIsNotEarlyWhileClusterTimeIsAhead(t *testing.T) {
	t.Parallel()
	_, c := skewedNode(t, -time.Hour)
	ctx, key := t.Context(), []byte("fixed")
	_, err := c.PutWith(ctx, key, nil, client.ExpiresAt(time.Now().Add(tenMinutes-time.Hour)))
	noErrors(t, err)
	first, err := c.Get(ctx, key)
	noErrors(t, err)
	_, err = c.PutWith(ctx, key, nil, client.ExpiresAt(first.Expires))
	noErrors(t, err)
	if second, err := c.Get(ctx, key); err != nil || !second.Expires.Equal(first.Expires) {
		t.Fatalf("keeping the expiry %v gave %v, %v", first.Expires, second.Expires, err)
	}
}
