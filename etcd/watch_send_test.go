package etcd

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// countingStream counts the responses and events that are sent on a watch stream.
type countingStream struct {
	watchStream
	responses, events int
}

func (s *countingStream) Send(r *pb.WatchResponse) error {
	s.responses++
	s.events += len(r.Events)
	return nil
}

func TestOnlyBusyWatchersGetBatches(t *testing.T) {
	t.Parallel()
	const queues, revisions = 1000, 4
	const unbatched = 10 * maxUnbatched // in the ten periods that the busy watcher runs for
	for every, want := range map[time.Duration]int{
		time.Millisecond: unbatched + queues - unbatched/revisions,
		batchPeriod / 4:  queues * revisions,
	} {
		synctest.Test(t, func(t *testing.T) {
			stream, w := &countingStream{}, &watcher{key: []byte("k")}
			w.session = &watchSession{s: &Server{}, stream: stream, all: map[int64]*watcher{0: w}}
			for i := range int64(queues) {
				var queue []*revisionEvents
				for revision := i * revisions; len(queue) < revisions; revision++ {
					e := &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: w.key, ModRevision: revision}}
					queue = append(queue, &revisionEvents{revision: revision, events: []*mvccpb.Event{e}})
				}
				if err := w.sendRevisions(t.Context(), queue); err != nil {
					t.Fatal(err)
				}
				<-time.After(every) // advances the fake clock
			}
			if stream.responses != want || stream.events != queues*revisions {
				t.Errorf("with a queue every %v: %d events in %d responses, want %d in %d",
					every, stream.events, stream.responses, queues*revisions, want)
			}
		})
	}
}

func TestQueuedRevisionsThatCameFromHistoryDoNotMakeAWatcherBusy(t *testing.T) {
	t.Parallel()
	const unsent = 2
	stream, w := &countingStream{}, &watcher{key: []byte("k"), from: maxUnbatched}
	w.session = &watchSession{s: &Server{}, stream: stream, all: map[int64]*watcher{0: w}}
	var queue []*revisionEvents
	for revision := range w.from + unsent {
		e := &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: w.key, ModRevision: revision}}
		queue = append(queue, &revisionEvents{revision: revision, events: []*mvccpb.Event{e}})
	}
	for range 2 { // the second time, the whole queue has been sent
		if err := w.sendRevisions(t.Context(), queue); err != nil {
			t.Fatal(err)
		}
	}
	if stream.responses != unsent || stream.events != unsent {
		t.Errorf("%d events in %d responses, want %d of each", stream.events, stream.responses, unsent)
	}
}

// slowLeader begins a range watch only when release is closed.
type slowLeader struct {
	*memory
	release chan struct{}
}

func (l slowLeader) Watch(
	ctx context.Context, start, end, previous []byte, changed func([]Change, hlc.Timestamp) error,
) error {
	select {
	case <-l.release:
	case <-ctx.Done():
	}
	return l.memory.Watch(ctx, start, end, previous, changed)
}

func TestWritesWhileTheMuxStartsAreBatchedLikeLaterOnes(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		from   int64
		prev   bool
		puts   int
		events []int // in each response; the last revision deletes two keys
	}{
		"from now":               {0, false, 2, []int{1, 1, 2}},
		"from the next revision": {3, false, 2, []int{1, 1, 2}},
		"from a future revision": {4, false, 2, []int{1, 2}},
		"with previous values":   {0, true, 2, []int{1, 1, 2}},
		"busy":                   {0, false, maxUnbatched, []int{maxUnbatched + 2}},
	} {
		t.Run(name, func(t *testing.T) {
			leader := slowLeader{newMemory(), make(chan struct{})}
			s := serve(t, leader.memory)
			s.cfg.Backend = leader
			put(t, s, "a")
			w, key, end := open(t, s), []byte("a"), []byte("c")
			w.watch(t, &pb.WatchCreateRequest{
				Key: key, RangeEnd: end, StartRevision: c.from, PrevKv: c.prev,
			})
			for range c.puts {
				put(t, s, "b")
			}
			do(t, s.DeleteRange, &pb.DeleteRangeRequest{Key: key, RangeEnd: end})
			put(t, s, "unwatched")
			close(leader.release)
			var events []int
			for deleted := false; !deleted; {
				r := w.next(t)
				last := r.Events[len(r.Events)-1]
				if len(c.events) > 1 && r.Header.Revision != last.Kv.ModRevision {
					t.Errorf("revision %d has the header of %d", last.Kv.ModRevision, r.Header.Revision)
				}
				events, deleted = append(events, len(r.Events)), last.Type == mvccpb.Event_DELETE
			}
			if !slices.Equal(events, c.events) {
				t.Errorf("the responses have %v events, want %v", events, c.events)
			}
		})
	}
}

func TestOldEventsComeTogetherAndDoNotWaitForTheMux(t *testing.T) {
	t.Parallel()
	leader := slowLeader{newMemory(), make(chan struct{})}
	s := serve(t, leader.memory)
	s.cfg.Backend = leader
	first := put(t, s, "a")
	put(t, s, "a")
	w := open(t, s)
	w.watch(t, &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: first})
	if r := w.next(t); len(r.Events) != 2 {
		t.Errorf("the first response is %v, want both events", r)
	}
	last := put(t, s, "a")
	close(leader.release)
	if r := w.next(t); len(r.Events) != 1 || r.Events[0].Kv.ModRevision != last {
		t.Errorf("the second response is %v, want only revision %d", r, last)
	}
}
