package loadtest

import (
	"context"

	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// GetAll reads the keys with one Read, so their values must fit in one response.
func (a *API) GetAll(ctx context.Context, keys [][]byte) (int, error) {
	return a.read(ctx, &apipb.ReadRequest{Keys: keys})
}

// PutAll writes the keys with one Commit.
func (a *API) PutAll(ctx context.Context, keys, values [][]byte) error {
	return a.invoke(ctx, apipb.KV_Commit_FullMethodName,
		&apipb.CommitRequest{Writes: apiPuts(keys, values)}, &apipb.CommitResponse{})
}

// apiPuts returns a put for each value that is not nil.
func apiPuts(keys, values [][]byte) (writes []*apipb.Write) {
	for i, v := range values {
		if v != nil {
			writes = append(writes, &apipb.Write{Key: keys[i], Operation: &apipb.Write_Put{Put: v}})
		}
	}
	return writes
}

// Transact sends a Read and a Commit, and repeats both after a conflict.
func (a *API) Transact(
	ctx context.Context, keys [][]byte, change func(values [][]byte) ([][]byte, error),
) error {
	var conflict *apipb.Error
	for {
		found := make(map[string][]byte, len(keys))
		snapshot, err := a.readAll(ctx,
			&apipb.ReadRequest{Keys: keys, Snapshot: conflict.GetSnapshot()},
			func(key, value []byte) { found[string(key)] = value })
		if err != nil {
			return err
		}
		values := make([][]byte, len(keys))
		for i, key := range keys {
			values[i] = found[string(key)]
		}
		if values, err = change(values); err != nil {
			return err
		}
		err = a.invoke(ctx, apipb.KV_Commit_FullMethodName, &apipb.CommitRequest{
			Snapshot: snapshot, ReadKeys: keys, Writes: apiPuts(keys, values),
			RetryToken: conflict.GetRetryToken(),
		}, &apipb.CommitResponse{})
		conflict = nil
		for _, detail := range status.Convert(err).Details() {
			conflict, _ = detail.(*apipb.Error)
		}
		if conflict.GetCode() != apipb.Code_CONFLICT {
			return err
		}
	}
}

// Snapshot reads the span at one snapshot. A read without a limit would hold its writers.
func (a *API) Snapshot(ctx context.Context, start, end []byte, see func(key, value []byte)) error {
	spans := []*apipb.Span{{Start: start, End: end}}
	_, err := a.readAll(ctx, &apipb.ReadRequest{Spans: spans, Limit: 10_000}, see)
	return err
}

// readAll follows a read's cursor to the end.
func (a *API) readAll(
	ctx context.Context, r *apipb.ReadRequest, see func(key, value []byte),
) (snapshot uint64, err error) {
	for {
		var page apipb.ReadResponse
		if err := a.invoke(ctx, apipb.KV_Read_FullMethodName, r, &page); err != nil {
			return 0, err
		}
		for _, row := range page.Rows {
			see(row.Key, row.Value)
		}
		if r.Cursor = page.Cursor; r.Cursor == "" {
			return page.Snapshot, nil
		}
	}
}

var (
	_ Transactor  = (*API)(nil)
	_ MultiGetter = (*API)(nil)
	_ BulkWriter  = (*API)(nil)
)
