package activity

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// fixture is a recorder on a manual clock, and its service for an administrator.
type fixture struct {
	service
	now time.Duration
}

func newFixture() *fixture {
	f := &fixture{}
	f.permissions = func(context.Context) *access.Set { return nil }
	f.Recorder = New(Config{
		SlowRequest: 50 * time.Millisecond, Now: func() time.Duration { return f.now },
		Wall: func() int64 { return 1_800_000_000_000 + f.now.Milliseconds() },
	})
	f.tick()
	return f
}

func (f *fixture) step() {
	f.now = f.now.Truncate(tickEvery) + tickEvery
	f.tick()
}

func (f *fixture) hottest() []*activitypb.HotKey {
	reply, _ := f.HotKeys(context.Background(), &activitypb.HotKeysRequest{})
	return reply.GetKeys()
}

func TestRatesAreMergedIntoSteps(t *testing.T) {
	t.Parallel()
	f := newFixture()
	put := f.Operation("put", true)
	for range 10 {
		c := f.Connect(Origin{Protocol: Native, Address: "a:1"})
		c.Received(7)
		c.Close()
		put.Count(nil, 3*time.Millisecond, false)
		put.Count(nil, time.Minute, true)
		f.step()
	}
	reply, _ := f.Rates(t.Context(), &activitypb.RatesRequest{WindowSeconds: 10, StepSeconds: 9})
	if len(reply.Intervals) != 1 {
		t.Fatalf("got %v, want one interval", reply)
	}
	in := reply.Intervals[0]
	o := in.Operations[0]
	if in.Millis != 10_000 || in.BytesIn != 35 || o.Count != 10 || o.Errors != 5 {
		t.Errorf("got %v, want 10 s with 35 bytes, 10 requests and 5 errors", in)
	}
	if got := o.Latency.Quantile(0.4); got < 1600*time.Microsecond || got > 3200*time.Microsecond {
		t.Errorf("the 40th percentile is %v, want the bucket of 3 ms", got)
	}
}

func TestOnlyTheHotKeyStandsOutAndThenFades(t *testing.T) {
	t.Parallel()
	f := newFixture()
	const perSecond, seconds = 50_000, 8
	for i := range perSecond * seconds {
		if f.now += time.Second / perSecond; f.now%tickEvery == 0 {
			f.tick()
		}
		switch weight := f.Draw(uint64(f.now)); {
		case weight == 0:
		case i%10 == 0:
			f.Sample("k8s", []byte("hot"), true, weight)
		default:
			f.Sample("", []byte{byte(i), byte(i >> 8), byte(i >> 16)}, false, weight)
		}
	}
	var hot []*activitypb.HotKey
	for _, k := range f.hottest() {
		if k.ReadsPerSecond+k.WritesPerSecond > 2 { // exact counts of single accesses remain
			hot = append(hot, k)
		}
	}
	if len(hot) != 1 || hot[0].Key.Keyspace != "k8s" || math.Abs(hot[0].WritesPerSecond-5000) > 1500 {
		t.Fatalf("got %v, want one key with about 5000 writes per second", hot)
	}
	// The previous release's tool weighs each node's rates by this period.
	if hot[0].Seconds != hotWindow.Seconds() {
		t.Errorf("the rates claim to cover %v s", hot[0].Seconds)
	}
	for range hotIntervals + 1 {
		f.step()
	}
	if left := f.hottest(); len(left) > 0 {
		t.Errorf("still listed after an idle window: %v", left)
	}
}

func TestRatesOfKeysAndClientsAddUpToTheLoad(t *testing.T) {
	t.Parallel()
	const perSecond = 8
	for _, lifetime := range []int{1, 5, 1000} { // of each key and connection, in requests
		f := newFixture()
		var c *Client
		for i := range 30 * perSecond {
			name := fmt.Sprint(i / lifetime)
			if i%lifetime == 0 {
				c = f.Connect(Origin{Address: name})
			}
			c.Begin(1, nil)
			f.Access("", []byte(name), i%2 == 0)
			if f.now += time.Second / perSecond; f.now%tickEvery == 0 {
				f.tick()
			}
			keys, clients := 0.0, f.Users()[0].RequestsPerSecond
			for _, k := range f.hottest() {
				keys += k.ReadsPerSecond + k.WritesPerSecond
			}
			// Single accesses in the oldest interval are left out once they count less than minCount.
			want := perSecond * min(1, f.now.Seconds()/hotWindow.Seconds())
			if math.Abs(keys-want) > 0.1*perSecond ||
				f.now >= time.Second && math.Abs(clients-perSecond) > 0.01 {
				t.Fatalf("lifetime %d, after %v: the keys have %.2f/s, want %.2f; the clients have %.2f/s",
					lifetime, f.now, keys, want, clients)
			}
		}
	}
}

func TestAClientIsNamedAfterItsUserAgent(t *testing.T) {
	t.Parallel()
	for agent, want := range map[string]string{
		"shop grpc-go/1.80.0": "shop", "grpc-go/1.80.0": "", "": "", "curl/8.5.0": "curl/8.5.0",
		"my shop/2 grpc-python/1.7 grpc-c/44 (linux)": "my shop/2", "a\xff": "a?",
	} {
		f := newFixture()
		f.Connect(Origin{}).SetAgent(func() []string { return []string{agent} })
		reply, _ := f.Clients(t.Context(), &activitypb.ClientsRequest{})
		if got := reply.Clients[0].Name; got != want {
			t.Errorf("%q: got %q, want %q", agent, got, want)
		}
	}
}

func TestAFloodOfSlowRequestsIsThinnedButKeepsOutliers(t *testing.T) {
	t.Parallel()
	f := newFixture()
	report := func(took time.Duration, timedOut bool) {
		if f.AdmitSlow(f.now, took, timedOut) {
			f.LogSlow(&SlowRequest{Operation: f.Operation("put", true), Times: reqtrace.Times{took}})
		}
	}
	report(time.Millisecond, false)
	report(time.Millisecond, true)
	for range 999 {
		report(time.Second, false)
	}
	report(time.Minute, false)
	reply, _ := f.SlowRequests(t.Context(), &activitypb.SlowRequestsRequest{})
	list := reply.Requests
	if reply.Total != 1001 || len(list) != slowPerSecond+1 || list[slowPerSecond].Micros != 1000 ||
		list[0].Micros != 60e6 || list[0].Skipped != 1000-slowPerSecond {
		t.Fatalf("got %d of %d requests, beginning with %v", len(list), reply.Total, list[0])
	}
	reply, _ = f.SlowRequests(t.Context(),
		&activitypb.SlowRequestsRequest{AfterUnixMicros: list[1].EndUnixMicros})
	if len(reply.Requests) != 1 {
		t.Errorf("got %d requests after the last but one", len(reply.Requests))
	}
}

func TestTheBusiestClientComesFirst(t *testing.T) {
	t.Parallel()
	f := newFixture()
	get := f.Operation("get", false)
	early, flood := f.Connect(Origin{Address: "a:1"}), f.Connect(Origin{Address: "a:2"})
	early.Begin(1_000_000, get)
	f.step()
	for range 3 {
		flood.Begin(2000, get)
		f.step()
	}
	reply, _ := f.Clients(t.Context(), &activitypb.ClientsRequest{Limit: 1})
	if c := reply.Clients[0]; reply.Total != 2 || c.Address != "a:2" || c.RequestsPerSecond != 1000 {
		t.Errorf("got %v, want a:2 with 1000 requests per second", reply)
	}
}

func TestOrdinaryRequestsAllocateNothing(t *testing.T) {
	f := newFixture()
	get, c, key := f.Operation("get", false), f.Connect(Origin{}), []byte("key")
	if n := testing.AllocsPerRun(1000, func() { serve(f.Recorder, get, c, key) }); n > 0 {
		t.Errorf("%v allocations per request", n)
	}
}

// serve reports a request that is alone in its frame.
func serve(r *Recorder, o *Operation, c *Client, key []byte) {
	c.Received(40)
	c.Begin(1, o)
	o.Count(c, time.Microsecond, false)
	r.Access("", key, false)
	r.AdmitSlow(0, time.Microsecond, false)
	c.Sent(100)
	c.End(1)
}

func heapBytes() int {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return int(m.HeapAlloc)
}

// The test is not parallel, because it measures the heap.
func TestMemoryIsBounded(t *testing.T) {
	before := heapBytes()
	f := newFixture()
	name, long := strings.Repeat("n", kv.MaxKeyspaceName), strings.Repeat("\x1b<", 1000)
	var operations []*Operation
	for i := range len(kv.Verbs()) + 8 { // with those of etcd
		operations = append(operations, f.Operation(fmt.Sprint(i), true))
	}
	for range maxIntervals + 10 {
		for _, o := range operations {
			o.Count(nil, time.Second, true)
		}
		f.step()
	}
	var c *Client
	for i := range 2 * maxClients {
		c = f.Connect(Origin{Protocol: Etcd, Address: fmt.Sprint(i, long)})
		c.Identify(long, name)
		c.SetAgent(func() []string { return []string{long} })
	}
	for i := range 3*maxHotKeys - 1 {
		key := append(fmt.Append(nil, i), bytes.Repeat([]byte{0xff}, 2000)...)
		f.hot.sample(name, key, true, 1, f.now)
		f.Conflicted(key)
		f.LogSlow(&SlowRequest{
			Operation: operations[0], Client: c, User: long, Keyspace: name, Key: key, Keys: 1,
		})
	}
	used := heapBytes() - before
	t.Logf("the records take %.1f MiB", float64(used)/(1<<20))
	if used > 20<<20 || len(f.rates.intervals) != maxIntervals || f.clients.count() != maxClients+1 {
		t.Errorf("%d bytes, with %d intervals and %d clients", used, len(f.rates.intervals),
			f.clients.count())
	}
}

// BenchmarkRequest measures all that a get adds, including the histogram that the metrics share.
func BenchmarkRequest(b *testing.B) {
	r := New(Config{SlowRequest: time.Second})
	get, c, key := r.Operation("get", false), r.Connect(Origin{}), make([]byte, 16)
	for i := 0; b.Loop(); i++ {
		key[0], key[1], key[2] = byte(i), byte(i>>8), byte(i>>16)
		serve(r, get, c, key)
		if i%400_000 == 0 { // as at 200,000 requests per second
			r.tick()
		}
	}
}

// BenchmarkBatchedRequest is like BenchmarkRequest, but with the full frames of a busy client.
func BenchmarkBatchedRequest(b *testing.B) {
	const perFrame = 32
	r := New(Config{SlowRequest: time.Second})
	get, c, key := r.Operation("get", false), r.Connect(Origin{}), make([]byte, 16)
	for i := 0; b.Loop(); i++ {
		if i%perFrame == 0 {
			c.Received(40 * perFrame)
			c.Begin(perFrame, get)
			c.Sent(100 * perFrame)
			c.End(perFrame)
		}
		key[0], key[1], key[2] = byte(i), byte(i>>8), byte(i>>16)
		get.Count(c, time.Microsecond, false)
		r.Access("", key, false)
		r.AdmitSlow(0, time.Microsecond, false)
		if i%400_000 == 0 {
			r.tick()
		}
	}
}

// BenchmarkWriteTrace measures the stages that each write records.
func BenchmarkWriteTrace(b *testing.B) {
	for b.Loop() {
		var t reqtrace.Trace
		t.Enter(reqtrace.Fsync, 1000)
		t.Enter(reqtrace.Raft, 2000)
		t.Enter(reqtrace.Apply, 3000)
	}
}

func BenchmarkSlowFlood(b *testing.B) {
	r := New(Config{SlowRequest: time.Millisecond})
	for b.Loop() {
		r.AdmitSlow(0, time.Second, false)
	}
}

func BenchmarkIdleTick(b *testing.B) {
	r := New(Config{})
	for i := range 28 {
		r.Operation(fmt.Sprint(i), false)
	}
	for b.Loop() {
		r.tick()
	}
}
