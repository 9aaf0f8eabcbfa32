package etcd

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
)

// withPrevious returns the first events, whole revisions of them, with each key as it was before.
func (w *watcher) withPrevious(
	ctx context.Context, events []*mvccpb.Event, g *group,
) ([]*mvccpb.Event, error) {
	s := w.of.s
	if g == nil || len(g.events) > len(events) {
		return s.withPrevious(ctx, w.head, events)
	}
	// The first watcher of a whole group asks for all others, whether it stays or not.
	g.once.Do(func() { g.before, g.err = s.withPrevious(s.ctx, w.head, g.events) })
	return g.before, g.err
}

// withPrevious ends after the revision with which it has a page: small events may have had large
// values.
func (s *Server) withPrevious(
	ctx context.Context, head []byte, events []*mvccpb.Event,
) (list []*mvccpb.Event, err error) {
	var known []*mvccpb.Event // answers for the next events that had a value
	size := 0
	for i, e := range events {
		if size >= keyspace.PageBytes && e.Kv.ModRevision != events[i-1].Kv.ModRevision {
			break
		}
		out := &mvccpb.Event{Type: e.Type, Kv: e.Kv}
		if list = append(list, out); !hadValue(e) {
			continue
		}
		if len(known) == 0 {
			if known, err = s.askPrevious(ctx, head, events[i:]); err != nil {
				return nil, err
			}
		}
		out.PrevKv, known = known[0].PrevKv, known[1:]
		if size += len(out.PrevKv.GetValue()); size > s.mostAnswer {
			return nil, fmt.Errorf("etcdserver: the keys of revision %d have had more than the limit "+
				"of %d bytes: watch without prev_kv", e.Kv.ModRevision, s.mostAnswer)
		}
	}
	return list, nil
}

func hadValue(e *mvccpb.Event) bool { return e.Type == mvccpb.Event_DELETE || e.Kv.Version > 1 }

// fewEvents is of how many a question for previous values may be, and still go before scans.
const fewEvents = 8

// short says whether a question of a watch takes about as long as a get.
func short(m proto.Message) bool {
	before, asks := m.(*pb.WatchResponse)
	_, status := m.(*pb.StatusRequest)
	return status || asks && len(before.Events) <= fewEvents
}

// askedAtOnce bounds the keys of a question, of which the answer may cover only a few.
const askedAtOnce = 1024

// askPrevious asks for those of the first events that had a value, and gets at least one answer.
func (s *Server) askPrevious(
	ctx context.Context, head []byte, events []*mvccpb.Event,
) ([]*mvccpb.Event, error) {
	ask, resp := &pb.WatchResponse{Fragment: true}, &pb.WatchResponse{}
	for i := 0; i < len(events) && len(ask.Events) < askedAtOnce; i++ {
		if e := events[i]; hadValue(e) {
			ask.Events = append(ask.Events, &mvccpb.Event{
				Kv: &mvccpb.KeyValue{Key: e.Kv.Key, ModRevision: e.Kv.ModRevision},
			})
		}
	}
	if err := s.insist(ctx, head, ask, resp); err != nil {
		return nil, err
	}
	if len(resp.Events) == 0 {
		return nil, unsaid("the leader does not say what keys were before")
	}
	return resp.Events, nil
}
