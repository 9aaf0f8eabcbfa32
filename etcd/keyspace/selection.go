package keyspace

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Selection takes the keys of a range in their order, and holds no more of them than twice its
// limit: a keyspace may be larger than a node's memory.
type Selection struct {
	Range *pb.RangeRequest

	list  []*mvccpb.KeyValue
	bytes int // of list
}

// Add takes the next key, and says whether later ones can still be in the answer.
func (s *Selection) Add(kv *mvccpb.KeyValue) (more bool) {
	r := s.Range
	if r.CountOnly || !passes(r, kv) {
		return !r.CountOnly
	}
	if r.KeysOnly && r.SortTarget != pb.RangeRequest_VALUE {
		kv.Value = nil
	}
	if r.KeysOnly || !Plain(r) { // they may share memory with what is not kept
		kv.Key, kv.Value = bytes.Clone(kv.Key), bytes.Clone(kv.Value)
	}
	s.list = append(s.list, kv)
	s.bytes += len(kv.Key) + len(kv.Value)
	// One more than the limit says that there are more.
	beyond := int64(len(s.list)) - r.Limit
	switch {
	case r.Limit <= 0 || beyond <= 0:
	case Plain(r), r.SortOrder == pb.RangeRequest_NONE && !filters(r): // etcd sorts only so many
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

// Bytes returns the size of the keys and values that it holds.
func (s *Selection) Bytes() int { return s.bytes }

// Answer returns the answer to the range. count is how many keys it has in all.
func (s *Selection) Answer(count int64) *pb.RangeResponse {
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
