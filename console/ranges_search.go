package console

import (
	"context"
	"net/http"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	rangesMaxAge = 2 * time.Second
	// maxRangeSearches limits the searches whose results are cached.
	maxRangeSearches = 16
	// listTimeout limits the wait for one page from the placement driver, which may not exist.
	listTimeout = 3 * time.Second
)

// foundRanges is the result of a search. If partial is set, it covers only one node's replicas.
type foundRanges struct {
	reply   *adminpb.ListRangesReply
	partial bool
}

// rangeSearches shares each search among the tabs that show it.
type rangeSearches struct {
	timeout time.Duration
	fetch   func(context.Context, *adminpb.RangeSearch) (*foundRanges, error)

	mu      sync.Mutex
	byQuery map[string]*cache[foundRanges]
}

func (s *rangeSearches) get(ctx context.Context, query *adminpb.RangeSearch) (*foundRanges, error) {
	key, err := proto.Marshal(query)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	result := s.byQuery[string(key)]
	if result == nil {
		if s.byQuery == nil || len(s.byQuery) == maxRangeSearches {
			s.byQuery = map[string]*cache[foundRanges]{}
		}
		fetch := func(ctx context.Context) (*foundRanges, error) { return s.fetch(ctx, query) }
		result = &cache[foundRanges]{maxAge: rangesMaxAge, timeout: s.timeout, fetch: fetch}
		s.byQuery[string(key)] = result
	}
	s.mu.Unlock()
	return result.get(ctx)
}

// fetchRanges searches the ranges that the placement driver knows. Without a driver, it searches a
// node's own replicas.
func (s *Server) fetchRanges(
	ctx context.Context, query *adminpb.RangeSearch,
) (*foundRanges, error) {
	type request = adminpb.ListRangesRequest
	if status := s.status.peek(livenessMaxAge); status == nil || status.Ranges > 0 {
		conn := ops.Conn{Client: s.cfg.Client, Timeout: ops.Extend(s.cfg.Client, listTimeout)}
		reply, err := ops.SearchRanges(query, func(r *request) (*adminpb.ListRangesReply, error) {
			return ops.Call(ctx, conn, adminpb.AdminClient.ListRanges, r)
		})
		if err == nil || describe(err).status != http.StatusServiceUnavailable {
			return &foundRanges{reply: reply}, err
		}
	}
	reply, err := ops.SearchRanges(query, func(r *request) (*adminpb.ListRangesReply, error) {
		lookup := &adminpb.LookupRequest{Start: r.GetStart(), End: []byte{kv.EndPrefix}}
		if len(lookup.Start) == 0 {
			lookup.Start = []byte{kv.SystemPrefix}
		}
		local, err := ops.Call(ctx, s.cfg.Client, adminpb.AdminClient.Lookup, lookup)
		return &adminpb.ListRangesReply{Ranges: local.GetRanges()}, err
	})
	if len(reply.GetTally().GetSets()) == 0 && err != nil {
		return nil, err
	}
	return &foundRanges{reply: reply, partial: true}, nil
}
