package keyspace

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Selection filters, sorts and limits the keys of a range, which are added in key order. It buffers
// at most about twice the limit, because a keyspace may be larger than the node's memory.
type Selection struct {
	Range *pb.RangeRequest

	list  []*mvccpb.KeyValue
	bytes int // size of list
}

// Add adds the next key, and reports whether later keys can still affect the response.
func (s *Selection) Add(kv *mvccpb.KeyValue) (more bool) {
	r := s.Range
	if r.CountOnly || !passes(r, kv) {
		return !r.CountOnly
	}
	if r.KeysOnly && r.SortTarget != pb.RangeRequest_VALUE {
		kv.Value = nil
	}
	if len(r.RangeEnd) > 0 { // the key is in a scan's buffer
		detach(kv)
	}
	s.list = append(s.list, kv)
	s.bytes += len(kv.Key) + len(kv.Value)
	// One key beyond the limit is needed to set More.
	beyond := int64(len(s.list)) - r.Limit
	switch {
	case r.Limit <= 0 || beyond <= 0:
	case Plain(r), r.SortOrder == pb.RangeRequest_NONE && !filters(r):
		// etcd sorts only the first Limit+1 keys
		return false
	case beyond > r.Limit+1:
		sortKeys(r, s.list)
		for _, out := range s.list[r.Limit+1:] {
			s.bytes -= len(out.Key) + len(out.Value)
		}
		clear(s.list[r.Limit+1:])
		s.list = s.list[:r.Limit+1]
	}
	return true
}

// Bytes returns the size of the buffered keys and values.
func (s *Selection) Bytes() int { return s.bytes }

// Response returns the range response. count is the total number of keys in the range.
func (s *Selection) Response(count int64) *pb.RangeResponse {
	r := s.Range
	sortKeys(r, s.list)
	resp := &pb.RangeResponse{Count: count, Kvs: s.list}
	if r.Limit > 0 && int64(len(s.list)) > r.Limit {
		resp.Kvs, resp.More = s.list[:r.Limit], true
	}
	if r.KeysOnly {
		for _, kv := range resp.Kvs {
			kv.Value = nil
		}
	}
	return resp
}
