package process

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"path"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/rpc"
)

// The calls of TestLargeCalls. Each protocol's list ends with all of its calls, taken from its
// definition and padded to its largest message, so that a new call is covered too.

const (
	largeValues = 20 // of 8 MiB, which is more than the block cache holds
	etcdValues  = 32 // of 1.5 MB
)

func noise(n int) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

func inUser(key string) []byte { return kv.UserKey(nil, []byte(key)) }
func largeKey(i int) []byte    { return fmt.Appendf(nil, "large/%02d", i) }

func (r *memoryRig) load() {
	ctx, value := r.T.Context(), noise(kv.DefaultMaxValueBytes)
	var err error
	r.began, err = r.db.Put(ctx, []byte("small"), []byte("1"))
	r.check(err)
	for i := range largeValues {
		_, err = r.db.Put(ctx, largeKey(i), value)
		r.check(err)
	}
	conn, err := rpc.Dial(r.etcd[0])
	r.check(err)
	defer func() { _ = conn.Close() }()
	for i := range etcdValues {
		put, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: largeKey(i), Value: value[:1_500_000]})
		r.check(err)
		r.revision = cmp.Or(r.revision, put.Header.Revision)
	}
}

func (r *memoryRig) nativeCalls() (all []largeCall) {
	add := func(name string, want wanted, requests ...kv.Request) {
		service := "KV"
		if name == "watch" {
			service = "Watch"
		}
		all = append(all, largeCall{"native/" + name, func() largeCaller {
			return r.overNative(service, strings.HasPrefix(name, "proxied"), want, requests...)
		}, want == wantData})
	}
	onEachKey := func(request kv.Request) (list []kv.Request) {
		for i := range largeValues {
			request.Key = kv.UserKey(nil, largeKey(i))
			list = append(list, request)
		}
		return list
	}
	value, end := noise(12<<20), inUser("m")
	put := kv.Request{Verb: kv.VerbPut, Key: inUser("w"), Value: value[:kv.DefaultMaxValueBytes]}
	add("get", wantData, onEachKey(kv.Request{Verb: kv.VerbGet})...)
	add("proxied get", wantData, onEachKey(kv.Request{Verb: kv.VerbGet})...)
	add("scan", wantData, onEachKey(kv.Request{Verb: kv.VerbScan, End: end})...)
	add("export", wantData, onEachKey(kv.Request{Verb: kv.VerbExport, End: end})...)
	add("conflict", wantData, onEachKey(kv.Request{Verb: kv.VerbCompareAndSwap, Expect: kv.ExpectAbsent})...)
	add("add", wantData, onEachKey(kv.Request{Verb: kv.VerbAdd, Value: []byte("1")})...)
	add("watch", wantData, onEachKey(kv.Request{
		Verb: kv.VerbWatch, Flags: kv.WatchFlags, End: end, Timestamp: hlc.Timestamp(r.began), Limit: 4 << 20,
	})...)
	add("put", wantSuccess, put)
	add("proxied put", wantSuccess, put)
	batch := kv.Request{Verb: kv.VerbAtomic}
	for i := range kv.MaxAtomicOps {
		batch.Ops = append(batch.Ops, kv.Op{Key: inUser(fmt.Sprint("w", i)), Value: value[:12_000]})
	}
	add("atomic", wantSuccess, batch)
	var padded []kv.Request
	for _, verb := range kv.Verbs() {
		padded = append(padded, kv.Request{Verb: verb, Key: inUser("w"), Value: value})
	}
	add("all verbs", wantAnswer, padded...)
	return all
}

// bothWays returns a call over gRPC and as JSON.
func bothWays(name, address, method, path string, want wanted, m proto.Message) []largeCall {
	return []largeCall{
		{name, func() largeCaller {
			return overGRPC(address, method, encodeProto(m), want)
		}, want == wantData},
		{name + " as JSON", func() largeCaller {
			body, _ := protojson.Marshal(m)
			return overHTTP(address, "POST", path, body, want)
		}, want == wantData},
	}
}

// paddedCalls returns calls whose request has an unknown field of nearly the given size.
func paddedCalls(protocol, address string, request []byte, size int, methods []string) (all []largeCall) {
	request = protowire.AppendTag(request, 1000, protowire.BytesType)
	request = protowire.AppendBytes(request, make([]byte, size-16))
	for _, method := range methods {
		if method == pb.Watch_Watch_FullMethodName { // an empty request has no response
			continue
		}
		all = append(all, largeCall{name: protocol + "/padded " + path.Base(method), prepare: func() largeCaller {
			return overGRPC(address, method, request, wantAnswer)
		}})
	}
	return all
}

// methodsOf returns the methods of the .proto file that defines a message.
func methodsOf(m proto.Message) (all []string) {
	services := m.ProtoReflect().Descriptor().ParentFile().Services()
	for i := range services.Len() {
		s := services.Get(i)
		for j := range s.Methods().Len() {
			all = append(all, fmt.Sprintf("/%s/%s", s.FullName(), s.Methods().Get(j).Name()))
		}
	}
	return all
}

func (r *memoryRig) apiCalls() (all []largeCall) {
	address, value := r.api[0], noise(kv.DefaultMaxValueBytes)
	add := func(name, method string, want wanted, m proto.Message) {
		service := "/flotilla.v1.KV/"
		if method == "Batch" {
			service = "/flotilla.v1.BatchKV/"
		}
		all = append(all, bothWays("api/"+name, address, service+method,
			"/v1/"+strings.ToLower(method), want, m)...)
	}
	writes := func(n, size int) *apipb.CommitRequest {
		commit := &apipb.CommitRequest{}
		for i := range n {
			commit.Writes = append(commit.Writes,
				&apipb.Write{Key: fmt.Append(nil, "w", i), Operation: &apipb.Write_Put{Put: value[:size]}})
		}
		return commit
	}
	read, conditions := &apipb.ReadRequest{}, &apipb.CommitRequest{}
	for i := range largeValues {
		read.Keys = append(read.Keys, largeKey(i))
	}
	for _, key := range read.Keys[:4] {
		conditions.Conditions = append(conditions.Conditions,
			&apipb.Condition{Key: key, Requirement: &apipb.Condition_Exists{Exists: true}})
	}
	span := &apipb.Span{Prefix: []byte("large/")}
	add("read keys", "Read", wantData, read)
	add("read span", "Read", wantData, &apipb.ReadRequest{Spans: []*apipb.Span{span}})
	add("watch", "Watch", wantData, &apipb.WatchRequest{Span: span, After: uint64(r.began)})
	add("conditions", "Commit", wantSuccess, conditions)
	add("commit 24 MB", "Commit", wantSuccess, writes(3, 8_000_000))
	add("commit many keys", "Commit", wantAnswer, writes(client.MaxTxnWrites, 1))
	var gets, puts, counted apipb.BatchRequest
	for _, key := range read.Keys {
		gets.Calls = append(gets.Calls,
			&apipb.BatchCall{Request: &apipb.BatchCall_Read{Read: &apipb.ReadRequest{Keys: [][]byte{key}}}})
	}
	commit := func(c *apipb.CommitRequest, n int) []*apipb.BatchCall {
		return slices.Repeat([]*apipb.BatchCall{{Request: &apipb.BatchCall_Commit{Commit: c}}}, n)
	}
	puts.Calls, counted.Calls = commit(writes(1, 8_000_000), 3), commit(writes(1, 16_000), 1024)
	add("batch of gets", "Batch", wantData, &gets)
	add("batch of 24 MB", "Batch", wantSuccess, &puts)
	add("batch of many calls", "Batch", wantSuccess, &counted)
	all = append(all,
		bothWays(largestCommit, address, apipb.KV_Commit_FullMethodName, "", wantSuccess,
			writes(4, 8_380_000))[0],
		largeCall{"api/GET", func() largeCaller {
			return overHTTP(address, "GET", "/v1/keys/large/00", nil, wantData)
		}, true},
		largeCall{"api/PUT", func() largeCaller {
			return overHTTP(address, "PUT", "/v1/keys/w", value, wantSuccess)
		}, false})
	return append(all, paddedCalls("api", address, nil, 32<<20, methodsOf(read))...)
}

func (r *memoryRig) etcdCalls() (all []largeCall) {
	address, start, end := r.etcd[0], largeKey(0), []byte("m")
	add := func(name, method, path string, want wanted, m proto.Message) {
		all = append(all, bothWays("etcd/"+name, address, "/etcdserverpb."+method, "/v3/"+path, want, m)...)
	}
	only := func(name, method string, want wanted, m proto.Message) {
		add(name, method, "", want, m)
		all = all[:len(all)-1]
	}
	gets := func(n int) *pb.TxnRequest {
		txn := &pb.TxnRequest{}
		for i := range n {
			get := &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: largeKey(i)}}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: get})
		}
		return txn
	}
	watch := func(r *pb.WatchCreateRequest) *pb.WatchRequest {
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}
	}
	add("range of 18 MB", "KV/Range", "kv/range", wantData, &pb.RangeRequest{Key: start, RangeEnd: largeKey(12)})
	only("range of 48 MB", "KV/Range", wantData, &pb.RangeRequest{Key: start, RangeEnd: end})
	only("sorted range", "KV/Range", wantData,
		&pb.RangeRequest{Key: start, RangeEnd: end, SortOrder: pb.RangeRequest_DESCEND})
	only("range stream", "KV/RangeStream", wantData, &pb.RangeRequest{Key: start, RangeEnd: end})
	add("txn", "KV/Txn", "kv/txn", wantData, gets(12))
	only("txn in parts", "KV/Txn", wantData, gets(21))
	readsMore := gets(3)
	readsMore.Success = append(readsMore.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
		RequestPut: &pb.PutRequest{Key: []byte("w"), Value: noise(3 << 20)},
	}})
	only("txn that reads more than it writes", "KV/Txn", wantSuccess, readsMore)
	add("watch", "Watch/Watch", "watch", wantData,
		watch(&pb.WatchCreateRequest{Key: start, RangeEnd: end, StartRevision: r.revision, PrevKv: true}))
	only("padded Watch", "Watch/Watch", wantSuccess, watch(&pb.WatchCreateRequest{Key: noise(20<<20 - 64)}))
	add("put", "KV/Put", "kv/put", wantSuccess,
		&pb.PutRequest{Key: []byte("w"), Value: noise(10<<20 - 64), PrevKv: true})
	all = append(all, bothWays("etcd/observe", address, "/v3electionpb.Election/Observe",
		"/v3/election/observe", wantData, &etcdlockpb.LeaderRequest{Name: []byte("large")})...)
	methods := []string{"/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"}
	for _, name := range []string{"Campaign", "Proclaim", "Leader", "Resign"} {
		methods = append(methods, "/v3electionpb.Election/"+name)
	}
	noLease := encodeProto(&etcdlockpb.LockRequest{Lease: 1}) // or all but one caller would wait
	return slices.Concat(all, paddedCalls("etcd", address, nil, 20<<20, methodsOf(&pb.PutRequest{})),
		paddedCalls("etcd", address, noLease, 20<<20, methods))
}
