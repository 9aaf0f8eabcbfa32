package loadtest

import (
	"bytes"
	"context"
	"errors"
	"math"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// The objects workload imitates the metadata of an object store. A transaction reads the bucket's
// row and a new object's key, writes the object and an index entry, and adds to the bucket's
// counters. No two transactions conflict, so the counters are all that they can wait for. The
// counters workload reads those counters.
const (
	ObjectsWorkload  = "objects"
	CountersWorkload = "counters"
)

var errNoCounters = errors.New("the store does not support additions: use --store flotilla, api or api-json")

// CountedTxn is a transaction that reads keys, writes others, and adds 1 to each counter.
type CountedTxn struct{ Reads, Keys, Values, Counters [][]byte }

// Adder is a Store whose transactions can add to counters without reading them.
type Adder interface {
	// CommitCounted runs t, and calls attempted before each attempt.
	CommitCounted(ctx context.Context, t *CountedTxn, attempted func()) error
}

// counterKeys spreads the counters evenly over the hashed keys, and so over the ranges.
func (c *Config) counterKeys() (keys [][]byte) {
	for i := range uint64(c.Txns.Counters) {
		at := math.MaxUint64 / uint64(2*c.Txns.Counters) * (2*i + 1)
		keys = append(keys, append(c.keys().appendNumbered(nil, at), "/count"...))
	}
	return keys
}

func (w *worker) createObject(ctx context.Context, o *outcome) error {
	store, ok := w.store.(Adder)
	if !ok {
		return errNoCounters
	}
	// The start time keeps a run from overwriting the objects of an earlier one with the same seed.
	newKey := func() []byte {
		number := w.random.Uint64() ^ uint64(w.pace.start.UnixNano())
		return w.config.keys().appendNumbered(nil, number)
	}
	bucket, object := w.config.keys().append(nil, 0), newKey()
	fillValue(w.random, w.value, w.config.Compressible)
	t := &CountedTxn{
		Reads: [][]byte{bucket, object}, Counters: w.config.counterKeys(),
		Keys: [][]byte{object, newKey()}, Values: [][]byte{w.value, object},
	}
	w.key = append(w.key[:0], object...) // for gap tracking
	o.runs, o.across = 0, w.gaps.spansRanges(append(t.Counters, t.Keys...))
	return store.CommitCounted(ctx, t, func() { o.runs++ })
}

// readCounters reads all counters from one snapshot.
func (w *worker) readCounters(ctx context.Context) (rows int, err error) {
	store, ok := w.store.(MultiGetter)
	if !ok {
		return 0, errNoMultiGet
	}
	return store.GetAll(ctx, w.config.counterKeys())
}

// CommitCounted implements Adder.
func (f *Flotilla) CommitCounted(ctx context.Context, t *CountedTxn, attempted func()) error {
	return f.client().Txn(ctx, func(tx *client.Tx) error {
		attempted()
		if _, err := tx.GetAll(t.Reads...); err != nil {
			return err
		}
		for i, key := range t.Keys {
			tx.Put(key, t.Values[i])
		}
		for _, key := range t.Counters {
			tx.Add(key, 1)
		}
		return nil
	})
}

// CommitCounted implements Adder.
func (a *API) CommitCounted(ctx context.Context, t *CountedTxn, attempted func()) error {
	attempted()
	return t.commit(ctx, a.invoke, apipb.KV_Read_FullMethodName, apipb.KV_Commit_FullMethodName)
}

// CommitCounted implements Adder.
func (j *JSON) CommitCounted(ctx context.Context, t *CountedTxn, attempted func()) error {
	if j.dialect != APIDialect() {
		return errNoCounters
	}
	attempted()
	return t.commit(ctx, j.invoke, j.dialect.readPath, j.dialect.writePath)
}

// invoke calls the public API with generated messages.
func (j *JSON) invoke(ctx context.Context, path string, request, response proto.Message) error {
	body, err := protojson.Marshal(request)
	if err == nil {
		body, err = j.exchange(ctx, path, bytes.NewReader(body))
	}
	if err != nil {
		return err
	}
	return protojson.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(body, response)
}

// commit sends a Read and a Commit to the public API. Nothing that it reads changes, so a conflict
// counts as a failure.
func (t *CountedTxn) commit(
	ctx context.Context, invoke func(context.Context, string, proto.Message, proto.Message) error,
	readMethod, commitMethod string,
) error {
	var read apipb.ReadResponse
	if err := invoke(ctx, readMethod, &apipb.ReadRequest{Keys: t.Reads}, &read); err != nil {
		return err
	}
	writes := apiPuts(t.Keys, t.Values)
	for _, key := range t.Counters {
		writes = append(writes, &apipb.Write{Key: key, Operation: &apipb.Write_Add{Add: 1}})
	}
	request := &apipb.CommitRequest{Snapshot: read.Snapshot, ReadKeys: t.Reads, Writes: writes}
	return invoke(ctx, commitMethod, request, &apipb.CommitResponse{})
}
