package main

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// TestMain lets the test binary act as a scheduler process.
func TestMain(m *testing.M) {
	if os.Getenv(schedulerVariable) != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

func TestTasksRunOnceAlthoughSchedulersAreKilled(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	s.Split("scheduler-example/8")
	var out strings.Builder
	p := demo{
		schedulers: 3, kills: 2, times: 20, out: &out,
		every: time.Millisecond, work: 10 * time.Millisecond, timeout: 500 * time.Millisecond,
	}
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout) // also kills the processes
	defer cancel()
	if err := p.run(ctx, s.Endpoints()); err != nil {
		t.Fatalf("%v\n%s", err, &out)
	}
	if got := strings.Count(out.String(), "has 20 coins"); got != 3 || p.kills != 0 {
		t.Errorf("%d of 3 tasks ran 20 times, and %d kills are left:\n%s", got, p.kills, &out)
	}
}

// A scheduler that has lost its claim, and may not know it yet, must not record a run.
func TestAStalledSchedulerRecordsNoRun(t *testing.T) {
	t.Parallel()
	server := clienttest.Start(t, 1)
	ctx := t.Context()
	s := &Scheduler{Name: "test", Endpoints: server.Endpoints(), Plan: "test"}
	if err := s.open(ctx); err != nil {
		t.Fatal(err)
	}
	defer s.c.Close() //nolint:errcheck // nothing is kept
	p := demo{times: 2}
	if _, err := p.plan(ctx, s, []string{"Ada"}); err != nil {
		t.Fatal(err)
	}
	var claims []*recipes.Job
	for range 2 {
		server.Advance(time.Minute)
		job, err := s.queue.Claim(ctx, recipes.ClaimOptions{})
		if err != nil {
			t.Fatal(err)
		}
		claims = append(claims, job)
	}
	for i, want := range []error{recipes.ErrClaimLost, nil} {
		if err := s.pay(ctx, claims[i], Task{Name: "Ada", Times: 1}); !errors.Is(err, want) {
			t.Errorf("attempt %d returned %v", i+1, err)
		}
	}
	if coins, err := s.c.Get(ctx, s.key("coins", "Ada")); err != nil || string(coins.Value) != "1" {
		t.Errorf("Ada has %s coins, %v", coins.Value, err)
	}
}
