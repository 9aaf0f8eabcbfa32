package etcd

import (
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestProgressComesWhenTheWatchThatHeldItUpIsCancelled(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	s.cfg.ProgressEvery = time.Hour // rule out periodic notifications
	put(t, s, "a")
	c := open(t, s)
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("a")})
	c.requests <- progress
	c.next(t)
	id := c.watch(t, &pb.WatchCreateRequest{Key: []byte("b"), StartRevision: 1000})
	c.requests <- progress
	c.requests <- &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{
		CancelRequest: &pb.WatchCancelRequest{WatchId: id},
	}}
	c.next(t)
	if r := c.next(t); r.WatchId != noWatch {
		t.Errorf("got %v, want a progress notification", r)
	}
}

func TestProgressCoversTheWritesThatTheNodeHasAcknowledged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := newMemory()
		s := serve(t, m)
		c, b := watchInSync(t, s)
		// The response to a write arrives before its change does.
		next := b.revision + 1
		s.muxes.acknowledge(b.head, &pb.PutResponse{Header: &pb.ResponseHeader{Revision: next}})
		c.requests <- progress
		synctest.Wait()
		began := time.Now()
		put(t, s, "unwatched")
		if r := c.next(t); r.Header.Revision != next || time.Since(began) != 0 {
			t.Errorf("got %v after %v, want progress at %d at once", r, time.Since(began), next)
		}
		if last := put(t, s, "unwatched"); b.acknowledged.Load() != last {
			t.Errorf("the mux has not noted the put at %d", last)
		}
	})
}

func TestProgressWaitsOnlyOnceForARevisionWithoutEvents(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := serve(t, newMemory())
		c, b := watchInSync(t, s)
		s.muxes.acknowledge(b.head, &pb.PutResponse{Header: &pb.ResponseHeader{Revision: 1000}})
		for _, want := range []time.Duration{maxProgressDelay, 0} {
			began := time.Now()
			c.requests <- progress
			if r := c.next(t); r.Header.Revision == 1000 || time.Since(began) != want {
				t.Errorf("got %v after %v, want the mux's revision after %v", r, time.Since(began), want)
			}
		}
	})
}

// watchInSync opens a watch in a synctest bubble, and returns it with its mux.
func watchInSync(t *testing.T, s *Server) (*stream, *watchMux) {
	put(t, s, "a")
	c := open(t, s)
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("a")})
	synctest.Wait()
	return c, slices.Collect(maps.Values(s.muxes.all))[0]
}
