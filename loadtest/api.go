package loadtest

import (
	"context"
	"crypto/rand"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// API is a client for Flotilla's public API over gRPC. It calls as Etcd does, so that the two can
// be compared.
type API struct {
	grpcPool
	requestIDs bool
	singleUse  bool
	issued     atomic.Uint64 // a recent version, or 0
}

// OpenAPI is OpenEtcd for the public API. With requestIDs, each put has a request ID.
func OpenAPI(ctx context.Context, endpoints []string, count int, requestIDs bool) (*API, error) {
	a := &API{requestIDs: requestIDs}
	return a, a.open(ctx, "the public API", endpoints, count, a)
}

// UseSingleUseIDs gives each put a single-use request ID.
func (a *API) UseSingleUseIDs() { a.singleUse = true }

// UseBatches sends all calls with Batch, until Close. Call it before the first operation.
func (a *API) UseBatches() { a.batcher = startBatcher(a.conns) }

// Get performs a linearizable read of a key.
func (a *API) Get(ctx context.Context, key []byte) (bool, error) {
	rows, err := a.read(ctx, &apipb.ReadRequest{Keys: [][]byte{key}})
	return rows > 0, err
}

// Put writes a key.
func (a *API) Put(ctx context.Context, key, value []byte) error {
	r := &apipb.CommitRequest{
		Writes: []*apipb.Write{{Key: key, Operation: &apipb.Write_Put{Put: value}}},
	}
	if a.singleUse {
		return a.commitOnce(ctx, r)
	}
	if a.requestIDs {
		r.RequestId = rand.Text()
	}
	request, err := proto.Marshal(r)
	if err == nil {
		_, err = a.call(ctx, apipb.KV_Commit_FullMethodName, request)
	}
	return err
}

// commitOnce commits with a single-use ID, which the previous commit's version dates.
func (a *API) commitOnce(ctx context.Context, r *apipb.CommitRequest) error {
	for r.SingleUseId, r.Issued = true, a.issued.Load(); ; r.Issued = 0 {
		if r.Issued == 0 {
			var now apipb.ReadResponse
			err := a.invoke(ctx, apipb.KV_Read_FullMethodName, &apipb.ReadRequest{}, &now)
			if err != nil {
				return err
			}
			r.Issued = now.Snapshot
		}
		r.RequestId = rand.Text()
		var done apipb.CommitResponse
		err := a.invoke(ctx, apipb.KV_Commit_FullMethodName, r, &done)
		if a.issued.Store(done.Version); status.Code(err) != codes.Aborted {
			return err
		}
	}
}

func (a *API) invoke(ctx context.Context, method string, request, response proto.Message) error {
	data, err := proto.Marshal(request)
	if err == nil {
		data, err = a.call(ctx, method, data)
	}
	if err != nil {
		return err
	}
	return proto.Unmarshal(data, response)
}

// ReadModifyWrite reads a key, then writes it.
func (a *API) ReadModifyWrite(ctx context.Context, key, value []byte) (bool, error) {
	return getThenPut(ctx, a, key, value)
}

// Scan reads up to limit rows.
func (a *API) Scan(ctx context.Context, start []byte, limit int) (int, error) {
	return a.read(ctx,
		&apipb.ReadRequest{Spans: []*apipb.Span{{Start: start}}, Limit: uint32(limit)})
}

func (a *API) read(ctx context.Context, r *apipb.ReadRequest) (int, error) {
	const rowsField = 1
	request, err := proto.Marshal(r)
	if err != nil {
		return 0, err
	}
	return a.countRows(ctx, apipb.KV_Read_FullMethodName, request, rowsField)
}

var _ Store = (*API)(nil)
