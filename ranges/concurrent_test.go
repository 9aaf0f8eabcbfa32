package ranges

import (
	"context"
	"fmt"
	"log/slog"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// stepping is a clock that advances on each monotonic reading. It is safe for concurrent use.
type stepping struct{ ms atomic.Int64 }

func (c *stepping) Wall() int64              { return 1_000_000 + c.ms.Load() }
func (c *stepping) Monotonic() time.Duration { return time.Duration(c.ms.Add(1)) }

type nowhere struct{}

func (nowhere) Send(ids.NodeID, []multiraft.Message) bool { return false }
func (nowhere) SendSnapshot(
	_ ids.NodeID, _ *metapb.SnapshotHeader, o *store.OutgoingSnapshot, done func(error),
) {
	o.Close()
	done(context.Canceled)
}

// Every request gets exactly one response when many goroutines run against real workers, with
// concurrent splits, merges, maintenance and a destroyed replica. Intended for -race.
func TestEveryRequestOfManyGoroutinesIsAnsweredOnce(t *testing.T) {
	t.Parallel()
	s, err := store.Open(store.Options{
		Dir: "data", FS: vfs.NewMem(), Create: true, ReserveBytes: 1, CacheBytes: 1 << 20,
		MemTableBytes: 4 << 20, Logger: slog.New(slog.DiscardHandler),
	})
	must(t, err)
	defer func() { must(t, s.Close()) }()
	clock := &stepping{}
	hybrid := hlc.NewHybrid(clock, hlc.New(clock.Wall(), 0), time.Hour)
	hybrid.SetBound(hlc.MaxTimestamp)
	var lastID atomic.Uint64
	var jobs sync.WaitGroup
	var table *Table
	table, err = New(Config{
		Node: 1, Store: s, Clock: hybrid, Physical: clock, RangeSize: 8 << 10,
		Logger:  slog.New(slog.DiscardHandler),
		Execute: func(job func()) { jobs.Go(job) },
		NextRangeID: func() (ids.RangeID, bool) {
			id := ids.RangeID(100 + lastID.Add(1))
			jobs.Go(func() { requestVotes(table, id) })
			return id, true
		},
	})
	must(t, err)
	host, err := multiraft.NewHost(multiraft.Config{
		Node: 1, Store: s, Clock: hybrid, Transport: nowhere{}, Workers: 2,
		Logger: slog.New(slog.DiscardHandler), Gone: table.Gone, OnGone: table.OnGone,
	})
	must(t, err)
	must(t, Bootstrap(s, 1))
	must(t, table.Start(host))
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { must(t, host.Run(ctx)) })
	var clients sync.WaitGroup
	for c := range 8 {
		clients.Go(func() { hammer(t, table, hybrid, uint64(c+1)) })
	}
	clients.Go(func() { mergeNeighbors(t, table) })
	clients.Wait()
	table.destroy(table.replica(2), 99)
	cancel()
	running.Wait()
	jobs.Wait()
}

// requestVotes requests the vote of a right half while its split is being applied.
func requestVotes(table *Table, id ids.RangeID) {
	for range 20_000 {
		if r := table.replica(id); r != nil && r.state.Load().initialized() {
			return
		}
		table.OnCandidate(id, 1)
		runtime.Gosched()
	}
}

func hammer(t *testing.T, table *Table, clock *hlc.Hybrid, id uint64) {
	for i := range 60 {
		k := key(fmt.Sprintf("k%03d", (i*37)%100))
		reqs := []*kv.Request{
			{Verb: kv.VerbPut, Key: k, Value: make([]byte, 100)},
			{Verb: kv.VerbGet, Key: k},
			{Verb: kv.VerbCompareAndSwap, Key: k, Expect: kv.ExpectExists, Value: []byte("x")},
			{Verb: kv.VerbScan, Key: key("k"), End: key("l"), Limit: 10},
			{Verb: kv.VerbDeleteRange, Key: k, End: key("l"), Limit: 3, Timestamp: clock.Peek()},
		}
		var wait sync.WaitGroup
		for j, req := range reqs {
			req.Identity = kv.Identity{
				Client: id, Sequence: uint64(i*len(reqs) + j), Floor: clock.Peek(),
			}
			wait.Add(1)
			var once atomic.Int32
			table.Submit(req, func(r *kv.Response) {
				if once.Add(1) != 1 || r.Code == kv.CodeInternal || r.Code == kv.CodeInvalid {
					t.Errorf("verb %v: %d responses, code %v: %s",
						req.Verb, once.Load(), r.Code, r.Message)
				}
				wait.Done()
			})
		}
		wait.Wait()
		if id == 1 && i%4 == 0 {
			table.Maintain() // not safe for concurrent use
		}
		if i%30 == 0 {
			table.Reports()
		}
	}
}
