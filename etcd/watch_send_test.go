package etcd

import (
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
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
