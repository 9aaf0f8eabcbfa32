package etcd

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var progress = &pb.WatchRequest{
	RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
}

// An idle watch has missed nothing, so after a leader change it must not request history that has
// been compacted.
func TestAQuietWatchOutlivesTheLossOfALeader(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	last := put(t, s, "quiet")
	c := open(t, s)
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("quiet")})
	for range 20 {
		last = put(t, s, "busy")
	}
	for seen := int64(0); seen < last; { // the mux may still be behind
		c.requests <- progress
		seen = c.next(t).Header.Revision
	}
	_, err := s.Compact(t.Context(), &pb.CompactionRequest{Revision: last})
	if err != nil {
		t.Fatal(err)
	}
	m.lose()
	last = put(t, s, "quiet")
	if r := c.next(t); len(r.Events) != 1 || r.Events[0].Kv.ModRevision != last {
		t.Errorf("after revision %d got %v", last, r)
	}
}

// A client resumes after the last revision it received on any watch, so a lower progress revision
// would cause duplicate events.
func TestProgressIsNeverBehindAnEvent(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	c := open(t, s)
	other := serve(t, m) // progress would wait for writes through s
	const watches, writes = 5, 200
	for i := range watches {
		c.watch(t, &pb.WatchCreateRequest{Key: fmt.Append(nil, i), PrevKv: i%2 == 0})
	}
	var writing sync.WaitGroup
	defer writing.Wait()
	writing.Go(func() {
		for i := range writes {
			put(t, other, fmt.Sprint(i%watches))
			if i%50 == 49 {
				m.lose()
			}
		}
	})
	writing.Go(func() {
		for range writes {
			c.requests <- progress
		}
	})
	told, sent, events := int64(0), int64(0), 0
	for events < writes {
		r := c.next(t)
		switch {
		case r.Canceled:
			t.Fatalf("%v", r)
		case len(r.Events) == 0:
			if told = r.Header.Revision; told < sent {
				t.Errorf("progress at revision %d after an event at %d", told, sent)
			}
		}
		for _, e := range r.Events {
			events++
			if sent = max(sent, e.Kv.ModRevision); e.Kv.ModRevision <= told {
				t.Errorf("event at revision %d after progress at %d", e.Kv.ModRevision, told)
			}
		}
	}
}

// A watcher that catches up from history may get ahead of the others.
func TestProgressWaitsForSlowestWatcher(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	put(t, s, "a")
	c := open(t, s)
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("a")})
	c.requests <- progress
	c.next(t)
	m.slow.Lock()
	last := put(t, serve(t, m), "b") // progress would wait for a write through this node
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("b"), StartRevision: 2})
	if r := c.next(t); len(r.Events) != 1 || r.Header.Revision != last {
		t.Errorf("the history has %v", r)
	}
	c.requests <- progress
	c.requests <- progress // the first request has been handled
	m.slow.Unlock()
	if r := c.next(t); r.Header.Revision < last {
		t.Errorf("progress at revision %d after an event at %d", r.Header.Revision, last)
	}
}

// A client that half-closes its stream still receives events.
func TestAWatchOutlivesTheLastRequest(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	c := open(t, s)
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("k")})
	close(c.requests)
	put(t, s, "k")
	if r := c.next(t); len(r.Events) != 1 {
		t.Errorf("the watch got %v", r)
	}
}

// A partitioned node ends the watches that require a leader.
func TestAWatchThatRequiresALeaderEndsWithoutOne(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	s.leaders.tick = 20 * time.Millisecond
	var cut atomic.Bool
	m.beforeQuery(func(context.Context, []byte) error {
		if cut.Load() {
			return context.DeadlineExceeded
		}
		return nil
	})
	ctx, cancel := context.WithCancel(metadata.NewIncomingContext(t.Context(),
		metadata.Pairs(rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)))
	defer cancel()
	c := &stream{
		ctx: ctx, requests: make(chan *pb.WatchRequest), answers: make(chan *pb.WatchResponse, 100),
	}
	ended := make(chan error, 1)
	s.running.Go(func() { ended <- s.Watch(c) })
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("k")})
	for range 3 { // longer than the no-leader timeout
		select {
		case err := <-ended:
			t.Fatalf("the watch ended although there is a leader: %v", err)
		case <-time.After(unansweredTicks * s.leaders.tick):
		}
	}
	cut.Store(true)
	if err := wait.Receive(t, "the watch to end", ended); !errors.Is(err, rpctypes.ErrGRPCNoLeader) {
		t.Errorf("the watch ends with %v", err)
	}
}

// A snapshot import produces no events for its keys, so existing watches must be cancelled.
func TestALoadedSnapshotEndsTheWatchesBeforeIt(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	put(t, s, "k")
	c := open(t, s)
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("k")})
	_, err := s.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("k")})
	if err != nil {
		t.Fatal(err)
	}
	c.next(t)
	<-m.began
	for _, step := range []*pb.RangeResponse{
		keyspace.BeginImport(1), keyspace.ContinueImport(1, nil), keyspace.FinishImport(1, 50),
	} {
		if err := s.execute(t.Context(), step, &pb.RangeResponse{}, 0); err != nil {
			t.Fatal(err)
		}
		if step.More {
			<-m.began // the next range watch starts in the middle of the import
		}
	}
	if r := c.next(t); !r.Canceled || r.CompactRevision != 50 {
		t.Errorf("the watch got %v", r)
	}
}

// delayedChanges is a backend whose range watches deliver no change until a channel is closed.
type delayedChanges struct {
	Backend
	until chan struct{}
}

func (d delayedChanges) Watch(
	ctx context.Context, start, end, previous []byte, changed func([]Change, hlc.Timestamp) error,
) error {
	return d.Backend.Watch(ctx, start, end, previous, func(list []Change, upto hlc.Timestamp) error {
		if len(list) > 0 {
			<-d.until
		}
		return changed(list, upto)
	})
}

func TestAnIdleWatchThatBeganAheadOfItsMuxSurvivesACompaction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m, lag := newMemory(), make(chan struct{})
		s := serve(t, m)
		s.cfg.Backend = delayedChanges{m, lag}
		w := open(t, s)
		w.watch(t, &pb.WatchCreateRequest{Key: []byte("other")})
		synctest.Wait()
		from := put(t, s, "k")
		w.watch(t, &pb.WatchCreateRequest{Key: []byte("idle"), StartRevision: from})
		synctest.Wait()
		close(lag)
		last := put(t, s, "k")
		synctest.Wait()
		do(t, s.Compact, &pb.CompactionRequest{Revision: last})
		synctest.Wait()
		m.lose()
		time.Sleep(time.Second)
		put(t, s, "idle")
		if got := w.next(t); len(got.Events) != 1 {
			t.Errorf("the watch got %v, want an event", got)
		}
	})
}
