package etcd

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
)

// The previous value is normally sent with its change, both by the mux and from history. The leader
// omits it if one revision replaced more than a page of values, or if the leader runs an older
// release. This file queries for the missing values.

func lacksPrevious(e *mvccpb.Event) bool { return e.PrevKv == nil && keyspace.HadValue(e) }

// previousBytes is how many bytes of previous values withPrevious fetches per call.
const previousBytes = 4 << 20

// withPrevious returns a prefix of events, in whole revisions, with their previous values filled
// in. It stops at previousBytes, because small events may have replaced large values.
func (s *Server) withPrevious(
	ctx context.Context, head []byte, events []*mvccpb.Event,
) (list []*mvccpb.Event, err error) {
	var known []*mvccpb.Event // results for the next events that lack a previous value
	size := 0
	for i, e := range events {
		if size >= previousBytes && e.Kv.ModRevision != events[i-1].Kv.ModRevision {
			break
		}
		if lacksPrevious(e) {
			if len(known) == 0 {
				memoryOf(ctx).keep(size)
				if known, err = s.queryPrevious(ctx, head, events[i:]); err != nil {
					return nil, err
				}
			}
			// Copy the event, because other watchers share it.
			e, known = &mvccpb.Event{Type: e.Type, Kv: e.Kv, PrevKv: known[0].PrevKv}, known[1:]
		}
		list = append(list, e)
		if size += len(e.PrevKv.GetValue()); size > s.responseLimit(1) {
			return nil, fmt.Errorf("etcdserver: the previous values of revision %d exceed the limit of %d bytes: watch without prev_kv", e.Kv.ModRevision, s.responseLimit(1))
		}
	}
	return list, nil
}

// fewEvents is the largest number of events for which a query for previous values is treated as a
// point read, so that it is not queued behind scans.
const fewEvents = 8

// isCheapQuery reports whether a watch's query costs about as much as a get.
func isCheapQuery(m proto.Message) bool {
	before, queries := m.(*pb.WatchResponse)
	_, status := m.(*pb.StatusRequest)
	return status || queries && len(before.Events) <= fewEvents
}

// maxKeysPerQuery bounds the keys in a query, since the response may cover only a few of them.
const maxKeysPerQuery = 1024

// maxKeyBytesPerQuery keeps a query for long keys within a frame.
const maxKeyBytesPerQuery = 1 << 20

// queryPrevious fetches the previous values for the first events that lack one. It returns at least
// one.
func (s *Server) queryPrevious(
	ctx context.Context, head []byte, events []*mvccpb.Event,
) ([]*mvccpb.Event, error) {
	ask, resp := &pb.WatchResponse{Fragment: true}, &pb.WatchResponse{}
	size := 0
	for _, e := range events {
		if !lacksPrevious(e) {
			continue
		}
		if len(ask.Events) == maxKeysPerQuery || size >= maxKeyBytesPerQuery {
			break
		}
		size += len(e.Kv.Key)
		ask.Events = append(ask.Events, &mvccpb.Event{
			Kv: &mvccpb.KeyValue{Key: e.Kv.Key, ModRevision: e.Kv.ModRevision},
		})
	}
	if err := s.queryWithRetry(ctx, head, ask, resp); err != nil {
		return nil, err
	}
	if len(resp.Events) == 0 {
		return nil, internalError("the leader returned no previous values")
	}
	return resp.Events, nil
}
