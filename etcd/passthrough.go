package etcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
)

// The leader encodes a response as the client will receive it, except for the IDs in its header. A
// response that only goes to gRPC therefore needs only its header decoded. The other fields are
// kept as unknown fields, which protobuf writes out unchanged after the header.

// passthroughKV is the KV service as registered with gRPC. The fields of its responses, other than
// the header, may be unreadable until the responses have been encoded and decoded.
type passthroughKV struct{ *Server }

// Txn implements pb.KVServer.
func (p passthroughKV) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	resp := &pb.TxnResponse{}
	if err := p.txn(ctx, r, headerOnly{resp}); err != nil {
		return nil, err
	}
	p.header(resp.Header)
	return resp, nil
}

// Range implements pb.KVServer.
func (p passthroughKV) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	if len(r.RangeEnd) > 0 || !keyspace.Plain(r) { // pages are merged or sorted on this node
		return p.Server.Range(ctx, r)
	}
	ctx, err := beginRange(ctx, r)
	if err != nil {
		return nil, err
	}
	resp := &pb.RangeResponse{}
	if err := retryCompacted(r, func() error {
		return p.query(ctx, r, headerOnly{resp}, true)
	}); err != nil {
		return nil, err
	}
	p.header(resp.Header)
	return resp, nil
}

// headerOnly marks a response of which decodeResponse decodes only the header.
type headerOnly struct{ proto.Message }

// headerField is the number of the header in every response.
const headerField = 1

// decodeResponse decodes the leader's response into a message, which may retain data.
func decodeResponse(data []byte, into proto.Message) error {
	h, ok := into.(headerOnly)
	if !ok {
		return keyspace.DecodeResponse(data, into)
	}
	end := len(data) // decode everything unless the header comes first
	if len(data) > 0 {
		// the first byte is the error code
		if number, _, n := protowire.ConsumeField(data[1:]); number == headerField && n > 0 {
			end = 1 + n
		}
	}
	if err := keyspace.DecodeResponse(data[:end], h.Message); err != nil || end == len(data) {
		return err
	}
	h.ProtoReflect().SetUnknown(data[end:])
	return nil
}
