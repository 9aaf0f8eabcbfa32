package process

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var (
	memoryAll = flag.Bool("memory.all", false,
		"TestLargeCalls floods the nodes with each call in turn, not only with the largest commit")
	memoryTime = flag.Duration("memory.time", 200*time.Millisecond,
		"the shortest time for which TestLargeCalls keeps up each load")
	memorySupport = flag.String("memory.support", "3s",
		"its --support-duration; an idle machine can use the nodes' default")
)

const (
	memoryLimit   = 512 << 20
	memoryCallers = 256
	// memoryAnswers is how many of the callers must get their answer before the rest give up.
	memoryAnswers = 4
	largestCommit = "api/commit 32 MB"
)

// memoryRig is a cluster whose nodes have a cgroup each.
type memoryRig struct {
	*cluster
	api, etcd []string
	groups    []testcluster.Cgroup
	db        *client.Client
	session   *client.Session
	began     client.Version // before the large values were written
	revision  int64          // likewise
}

// largeCall is a call with its largest request or response.
type largeCall struct {
	name string
	// prepare encodes the request, which all callers share.
	prepare func() largeCaller
	slow    bool // the response is large, so the call is also made by clients that do not read
}

// largeCaller makes a call on a new connection. It calls pause before it reads the response.
type largeCaller func(ctx context.Context, caller int, pause func()) error

// errRefused is the only error that a call may get from a node without memory.
var errRefused = errors.New("refused as overloaded")

// Whatever 256 clients send, and whether or not they read, nodes of 512 MiB stay up, keep their
// leaders and sessions, serve small calls, and get all of their budget back.
func TestLargeCalls(t *testing.T) {
	if testing.Short() { // not parallel, because it uses all cores
		t.Skip("SKIPPED with -short: -process.long runs this test")
	}
	r := newMemoryRig(t)
	calls := slices.Concat(r.nativeCalls(), r.apiCalls(), r.etcdCalls())
	all := together(calls)
	for _, call := range append(calls, all) {
		ok := t.Run(call.name, func(t *testing.T) {
			if !*memoryAll && call.name != largestCommit && call.name != all.name {
				t.Skip("SKIPPED without -memory.all: make process-alone runs this flood")
			}
			elections, caller := r.total(t, "flotilla_elections_started_total"), call.prepare()
			r.flood(t, caller, false)
			if call.slow {
				r.flood(t, caller, true)
			}
			if n := r.total(t, "flotilla_elections_started_total") - elections; n > 0 {
				t.Errorf("the nodes started %v elections", n)
			}
			select {
			case <-r.session.Done():
				t.Fatal("the session has ended")
			default:
			}
		})
		for i, group := range r.groups {
			if kills, err := group.Kills(); kills > 0 || err != nil {
				t.Fatalf("node %d was killed for lack of memory (%v); %s passed: %v", i+1, err, call.name, ok)
			}
		}
	}
}

// together divides the callers among the calls of all ports, apart from the padded ones.
func together(calls []largeCall) largeCall {
	return largeCall{"all/together", func() largeCaller {
		var callers []largeCaller
		for _, call := range calls {
			if !strings.Contains(call.name, "padded") {
				callers = append(callers, call.prepare())
			}
		}
		return func(ctx context.Context, i int, pause func()) error {
			return callers[i%len(callers)](ctx, i/len(callers), pause)
		}
	}, true}
}

func newMemoryRig(t *testing.T) *memoryRig {
	own, err := testcluster.OwnCgroup(t, "memory")
	if err != nil {
		t.Skipf("SKIPPED without the permission to create cgroups: %v", err)
	}
	r := &memoryRig{cluster: newCluster(t, 0), api: testport.Draw(t, 3), etcd: testport.Draw(t, 3)}
	for i := range 3 {
		// A split would start an election.
		n := r.Add("--api", r.api[i], "--etcd", r.etcd[i], "--support-duration", *memorySupport,
			"--range-size", "64GiB", "--load-split-cpu", "-1s", "--load-split-ops", "-1",
			"--etcd-max-request-bytes", "10MiB", "--max-value-size", "8MiB")
		r.groups = append(r.groups, own.Confine(t, n))
		r.check(r.groups[i].LimitMemory(memoryLimit))
	}
	r.StartAll()
	r.eventually("placement", "pause") // slow readers would not follow a leader that moves
	r.db = r.Open()
	r.session, err = r.db.NewSession(t.Context(), 10*time.Second)
	r.check(err)
	r.load()
	return r
}

func (r *memoryRig) check(err error) {
	r.T.Helper()
	if err != nil {
		r.T.Fatal(err)
	}
}

// total returns the sum of a metric over the nodes.
func (r *memoryRig) total(t *testing.T, metric string) (sum float64) {
	t.Helper()
	for _, n := range r.Nodes {
		value, err := n.Metric(metric)
		if err != nil {
			t.Fatal(err)
		}
		sum += value
	}
	return sum
}

// flood makes a call from all callers at once.
func (r *memoryRig) flood(t *testing.T, call largeCaller, slow bool) {
	// The callers queue more work than a small machine does within the nodes' default timeouts. So
	// they send a deadline, which overrides the defaults of the public API and of etcd scans.
	ctx, cancel := context.WithTimeout(t.Context(), 2*wait.Timeout+*memoryTime)
	var callers sync.WaitGroup
	defer callers.Wait()
	defer cancel()
	var answers, paused atomic.Int64
	pause := func() {
		if slow {
			paused.Add(1)
			<-ctx.Done()
		}
	}
	refusals := r.total(t, "flotilla_client_memory_refusals_total")
	for i := range memoryCallers {
		callers.Go(func() {
			switch err := call(ctx, i, pause); {
			case err == nil:
				answers.Add(1)
			case ctx.Err() == nil && !errors.Is(err, errRefused):
				cancel()
				t.Errorf("caller %d: %.300v", i, err)
			}
		})
	}
	wait.NoError(t, "answers, or the slow readers to use up the budget", func() error {
		time.Sleep(20 * time.Millisecond)
		// A caller whose upload waits for memory does not get as far as reading.
		if t.Failed() || answers.Load() >= memoryAnswers || paused.Load() > memoryCallers/2 &&
			r.total(t, "flotilla_client_memory_waiting")+
				r.total(t, "flotilla_client_memory_refusals_total") > refusals {
			return nil
		}
		return fmt.Errorf("%d answers and %d slow readers", answers.Load(), paused.Load())
	})
	time.Sleep(*memoryTime)
	r.smallCalls(t)
	var resident []int
	for _, n := range r.Nodes {
		bytes, _ := n.Metric("process_resident_memory_bytes")
		resident = append(resident, int(bytes)>>20)
	}
	t.Logf("slow readers: %v; %d answers; resident MiB: %v", slow, answers.Load(), resident)
	cancel()
	callers.Wait()
	r.poll("the budget to be released", func() error {
		if n := r.total(t, "flotilla_client_memory_reserved_bytes"); n != 0 {
			return fmt.Errorf("%v bytes are reserved", n)
		}
		return nil
	})
}

// smallCalls makes a small call of each protocol.
func (r *memoryRig) smallCalls(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	_, err := r.db.Put(ctx, []byte("small"), []byte("1"))
	for _, call := range []largeCaller{
		overHTTP(r.api[0], "GET", "/v1/keys/small", nil, wantSuccess),
		overGRPC(r.api[0], apipb.KV_KeepAlive_FullMethodName,
			encodeProto(&apipb.SessionRequest{Session: uint64(r.session.ID())}), wantSuccess),
		overGRPC(r.etcd[0], pb.KV_Range_FullMethodName,
			encodeProto(&pb.RangeRequest{Key: []byte("small")}), wantSuccess),
	} {
		err = errors.Join(err, call(ctx, 0, func() {}))
	}
	if err != nil {
		t.Errorf("small calls: %v", err)
	}
}
