package main

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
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

func TestJobsRunOnceAlthoughLeadersAreKilled(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	s.Split("scheduler-example/8")
	var out strings.Builder
	p := demo{
		schedulers: 3, kills: 4, times: 20, every: time.Millisecond, ttl: time.Hour, out: &out,
	}
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout) // also kills the processes
	defer cancel()
	c, err := client.Open(ctx, s.Endpoints())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close() }()
	// The test ends sessions itself, because with a short TTL a stalled machine would end others too.
	p.onDeath = func(name string) {
		for session, err := range c.Sessions(ctx) {
			if err == nil && session.Name == name {
				_, err = c.EndSession(ctx, session.ID)
			}
			if err != nil {
				t.Error(err)
			}
		}
	}
	if err := p.run(ctx, s.Endpoints()); err != nil {
		t.Fatalf("%v\n%s", err, &out)
	}
	if got := strings.Count(out.String(), "has 20 coins"); got != 3 || p.terms != 5 {
		t.Errorf("%d of 3 jobs ran 20 times, under %d leaders:\n%s", got, p.terms, &out)
	}
}

// A leader that has been deposed, and may not know it yet, must not record a job run.
func TestADeposedLeaderRecordsNoRun(t *testing.T) {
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
	session, err := s.c.NewSession(ctx, time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	lead, err := s.election().Campaign(ctx, session, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.pay(ctx, lead, "Ada"); err != nil {
		t.Fatal(err)
	}
	if _, err := s.c.EndSession(ctx, session.ID()); err != nil {
		t.Fatal(err)
	}
	if _, err := s.pay(ctx, lead, "Ada"); !errors.Is(err, client.ErrSessionEnded) {
		t.Errorf("a deposed leader ran a job: %v", err)
	}
	if coins, err := s.c.Get(ctx, s.key("coins", "Ada")); err != nil || string(coins.Value) != "1" {
		t.Errorf("Ada has %s coins, %v", coins.Value, err)
	}
}
