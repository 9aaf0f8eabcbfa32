package client

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// quietEnv runs a core against three nodes that answer at once, and without allocations.
type quietEnv struct {
	plumbing.Env
	core    *core.Core
	call    core.Call
	sent    []kv.Request
	lookups []uint64
	flags   []byte
	rows    []kv.KeyValue
	result  kv.Response
}

func newQuietEnv() *quietEnv {
	e := &quietEnv{}
	for range kv.MaxNodeReadChecks {
		e.flags = append(e.flags, kv.ReadServed|kv.ReadFound|kv.ReadQuiet)
		e.rows = append(e.rows, kv.KeyValue{Value: make([]byte, 100), Version: 1})
	}
	e.core = core.New(core.Config{Client: 1, Random: func() uint64 { return 1 }}, e)
	e.core.SetClusterVersion(version.Newest)
	for n := range ids.NodeID(3) {
		e.core.NodeStamp(1, n+1, 5)
	}
	e.call.Done = func(r *kv.Response) { e.result = *r }
	return e
}

func (e *quietEnv) Send(_ ids.NodeID, r *kv.Request) { e.sent = append(e.sent, *r) }
func (e *quietEnv) Now() time.Duration               { return 1 }

func (e *quietEnv) Lookup(token uint64, _ *adminpb.LookupRequest) {
	e.lookups = append(e.lookups, token)
}

func (e *quietEnv) Commit(_ context.Context, t *core.Commit) (kv.Response, error) {
	if !t.Quiet {
		return kv.Response{Code: kv.CodeInternal}, nil
	}
	return kv.Response{}, nil
}

func (e *quietEnv) Do(_ context.Context, r *kv.Request) (kv.Response, error) {
	e.call.Request = *r
	e.core.Start(1, &e.call)
	for _, token := range e.lookups {
		reply := &adminpb.LookupReply{}
		for n := range uint64(3) {
			reply.Ranges = append(reply.Ranges, &adminpb.RangeInfo{
				LeaderNode: n + 1, Descriptor_: &metapb.RangeDescriptor{
					RangeId: n + 2, Generation: 1, Replicas: []*metapb.Replica{{NodeId: n + 1}},
					Start: fmt.Append(nil, " ", n), End: fmt.Append(nil, " ", n+1),
				},
			})
		}
		e.core.LookupDone(1, token, reply, nil)
	}
	for _, r := range e.sent {
		n := len(r.Checks)
		response := &kv.Response{ID: r.ID, Value: e.flags[:n], Rows: e.rows[:n]}
		e.core.Response(1, ids.NodeID(r.Key[1]-'0'+1), response)
	}
	e.sent, e.lookups = e.sent[:0], nil
	return e.result, nil
}

// readHundred returns a read-only transaction of 100 keys.
func readHundred(t testing.TB) func() {
	c, ctx := &txnRunner{env: newQuietEnv()}, t.Context()
	var keys [][]byte
	for i := range 100 {
		keys = append(keys, fmt.Append(nil, i%3, "/", i))
	}
	return func() {
		if err := c.Txn(ctx, func(tx *Tx) error { _, err := tx.GetAll(keys...); return err }); err != nil {
			t.Fatal(err)
		}
	}
}

func TestAQuietReadAllocatesNothingPerKey(t *testing.T) {
	if n := testing.AllocsPerRun(20, readHundred(t)); n > 60 {
		t.Errorf("%v allocations for 100 keys", n)
	}
}

func BenchmarkReadOnlyTxn(b *testing.B) {
	b.ReportAllocs()
	for read := readHundred(b); b.Loop(); {
		read()
	}
}
