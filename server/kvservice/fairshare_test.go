package kvservice

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/fairshare"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// scheduledStream returns a stream of a service whose scheduler has a stopped clock, and no rounds
// until the test runs it.
func scheduledStream(t *testing.T) (*stream, *fakeTable, context.CancelFunc) {
	table := &fakeTable{}
	c := testStream(New(Config{
		Submit:    table.submitAll,
		Scheduler: fairshare.New(func() time.Duration { return 0 }),
	}))
	var cancel context.CancelFunc
	c.ctx, cancel = context.WithCancel(t.Context())
	c.backlog.tenant = c.k.port.Connect("").Tenant()
	t.Cleanup(c.backlog.running.Wait)
	return c, table, cancel
}

func submitFrame(t *testing.T, c *stream, requests ...kv.Request) {
	t.Helper()
	if err := c.submit(&kv.Frame{Requests: requests}, membudget.Frame{}, nil); err != nil {
		t.Fatal(err)
	}
}

func arrivedIDs(table *fakeTable) (ids []uint64) {
	for _, h := range table.release() {
		ids = append(ids, h.req.ID)
	}
	return ids
}

func TestBacklogKeepsItsOrderAndDelaysNoUrgentRequest(t *testing.T) {
	t.Parallel()
	c, table, _ := scheduledStream(t)
	submitFrame(t, c, gets(1, 500)...)
	if n := len(arrivedIDs(table)); n != 500 {
		t.Fatalf("%d of 500 requests of the only client started", n)
	}
	c.k.cfg.Scheduler.Take(c.k.port.Connect("").Tenant(), 1) // another anonymous client
	submitFrame(t, c, gets(1, 500)...)
	started := arrivedIDs(table)
	if len(started) == 0 || len(started) == 500 {
		t.Fatalf("%d of 500 requests started beside another client", len(started))
	}
	frame := gets(501, 500)
	for _, verb := range []kv.Verb{kv.VerbKeepAlive, kv.VerbDecide, kv.VerbLock, kv.VerbReserve} {
		r := *validRequest(verb)
		r.ID = 2000
		frame = append(frame, r)
	}
	submitFrame(t, c, frame...)
	if got := arrivedIDs(table); !slices.Equal(got, slices.Repeat([]uint64{2000}, 4)) {
		t.Fatalf("requests %v overtook the backlog", got)
	}
	go func() { _ = c.k.cfg.Scheduler.Run(t.Context()) }()
	wait.For(t, "the backlog to start", func() bool {
		started = append(started, arrivedIDs(table)...)
		return len(started) >= 1000
	})
	for i, id := range started {
		if id != uint64(i+1) {
			t.Fatalf("request %d started in position %d", id, i+1)
		}
	}
}

func TestBacklogOfAnEndedStreamIsReleased(t *testing.T) {
	t.Parallel()
	c, table, cancel := scheduledStream(t)
	table.answerAt = true
	c.k.cfg.Scheduler.Take(c.k.port.Connect("ann").Tenant(), 1)
	submitFrame(t, c, gets(1, 500)...)
	started := table.arrived.Load()
	c.close()
	cancel()
	c.backlog.running.Wait()
	if started == 500 || table.arrived.Load() != started || c.requests != 0 || c.bytes != 0 {
		t.Errorf("%d requests started, then %d; %d with %d bytes remain",
			started, table.arrived.Load(), c.requests, c.bytes)
	}
}

func TestAForwardedBacklogDelaysNoOtherKeyspace(t *testing.T) {
	t.Parallel()
	c, table, _ := scheduledStream(t)
	c.node = true
	asks := func(name string, id uint64, n int) []kv.Request {
		return slices.Repeat([]kv.Request{{ID: id, Verb: kv.VerbAsk, Key: kv.KeyspaceHead(name)}}, n)
	}
	c.k.cfg.Scheduler.Take(fairshare.Tenant{Keyspace: "busy", User: "ann"}, 1)
	submitFrame(t, c, asks("busy", 1, 500)...)
	if n := len(arrivedIDs(table)); n != 500 {
		t.Fatalf("%d of 500 requests of the only keyspace started", n)
	}
	submitFrame(t, c, slices.Concat(asks("quiet", 2, 1), asks("busy", 1, 500))...)
	started := arrivedIDs(table)
	if len(started) < 2 || len(started) > 500 || started[0] != 2 {
		t.Fatalf("beside another keyspace, these requests started: %v", started)
	}
	submitFrame(t, c, slices.Concat(asks("busy", 1, 100), asks("quiet", 2, 1), gets(3, 1))...)
	if got := arrivedIDs(table); !slices.Equal(got, []uint64{2, 3}) {
		t.Fatalf("requests %v started, want those that have no backlog", got)
	}
	go func() { _ = c.k.cfg.Scheduler.Run(t.Context()) }()
	wait.For(t, "the backlog to start", func() bool {
		started = append(started, arrivedIDs(table)...)
		return len(started) == 601
	})
}

func TestForwardedRequestsWaitByUser(t *testing.T) {
	t.Parallel()
	c, table, _ := scheduledStream(t)
	c.node = true
	asks := func(user string, n int) []kv.Request {
		r := kv.Request{ID: 1, Verb: kv.VerbAsk, Key: kv.KeyspaceHead("shared")}
		r.SetUser(user)
		return slices.Repeat([]kv.Request{r}, n)
	}
	submitFrame(t, c, slices.Concat(asks("ann", 1), asks("bob", 500), asks("ann", 1))...)
	started := len(arrivedIDs(table))
	c.backlog.mu.Lock()
	defer c.backlog.mu.Unlock()
	for user, want := range map[string]int{"ann": 1, "bob": 501 - started} {
		tenant := fairshare.Tenant{Keyspace: "shared", User: user, Forwarded: true}
		if got := len(c.backlog.calls[tenant]); got != want {
			t.Errorf("%d requests of %s wait, want %d", got, user, want)
		}
	}
}

func TestACongestedNodeGivesALongerPageToAClientThatWasAway(t *testing.T) {
	t.Parallel()
	var clock atomic.Int64
	var slowRounds atomic.Bool
	scheduler := fairshare.New(func() time.Duration {
		if slowRounds.Load() {
			clock.Add(int64(10 * time.Millisecond))
		}
		return time.Duration(clock.Load())
	})
	c, table, _ := scheduledStream(t)
	c.k.cfg.Scheduler, c.backlog.client = scheduler, c.backlog.tenant
	busy := c.k.port.Connect("").Tenant()
	scheduler.Take(c.backlog.tenant, 1)
	scheduler.Take(busy, 1<<20)
	scheduler.Charge(busy, 1)
	slowRounds.Store(true)
	go func() { _ = scheduler.Run(t.Context()) }()
	if _, err := scheduler.Wait(t.Context(), busy, 2); err != nil {
		t.Fatal(err)
	}
	slowRounds.Store(false)
	for _, want := range []int{128 << 10, 1 << 20} {
		submitFrame(t, c, kv.Request{Verb: kv.VerbScan, Key: []byte(" a"), End: []byte(" b")})
		if got := table.release()[0].req.PageBytes(); got != want {
			t.Errorf("the page has %d bytes, want %d", got, want)
		}
		clock.Add(int64(32 * time.Millisecond))
	}
}
