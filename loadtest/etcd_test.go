package loadtest

import (
	"bytes"
	"context"
	"maps"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
)

// fakeEtcd implements the wire format of etcd's KV service.
type fakeEtcd struct {
	mu        sync.Mutex
	data      map[string][]byte
	revision  uint64
	revisions map[string]uint64 // mod revision by key
	watches   []chan []byte     // pending responses per watch
	leased    int               // number of transactional puts that used fakeLease

	calls         map[string]int // unary calls by method
	prevKVWatches int
	compacted     uint64
}

// unread is the maximum number of unsent responses that the fake buffers per watch.
const unread = 10_000

// serve handles one unary call of any method.
func (f *fakeEtcd) serve(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	var request []byte
	if err := stream.RecvMsg(&request); err != nil {
		return err
	}
	whole := request
	fields, numbers := map[protowire.Number][]byte{}, map[protowire.Number]uint64{}
	for len(request) > 0 {
		number, kind, n := protowire.ConsumeTag(request)
		request = request[n:]
		if kind == protowire.BytesType {
			fields[number], n = protowire.ConsumeBytes(request)
		} else {
			numbers[number], n = protowire.ConsumeVarint(request)
		}
		if n < 0 {
			return status.Error(codes.InvalidArgument, "malformed")
		}
		request = request[n:]
	}
	if method == etcdWatch {
		return f.watch(stream, fields[watchCreate])
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	response := f.header()
	f.calls[method]++
	switch method {
	case etcdCompact:
		f.compacted = numbers[compactRevision]
	case etcdPut:
		f.put(fields)
		response = f.header()
	case etcdRange:
		response = f.scan(response, fields, numbers)
	case etcdTxn:
		body := f.txn(nil, whole)
		response = append(f.header(), body...)
	case etcdGrant:
		response = appendNumber(response, grantedID, fakeLease)
	default:
		return status.Error(codes.Unimplemented, method)
	}
	return stream.SendMsg(&response)
}

func (f *fakeEtcd) header() []byte {
	return appendField(nil, responseHeader, appendNumber([]byte{8, 1}, headerRevision, f.revision))
}

// watch sends all changes, regardless of the requested span.
func (f *fakeEtcd) watch(stream grpc.ServerStream, create []byte) error {
	answers := make(chan []byte, unread)
	f.mu.Lock()
	f.watches = append(f.watches, answers)
	if bytes.HasSuffix(create, appendNumber(nil, watchPrevKV, 1)) {
		f.prevKVWatches++
	}
	begun := appendNumber(f.header(), 3, 1)
	f.mu.Unlock()
	err := stream.SendMsg(&begun)
	for err == nil {
		select {
		case response := <-answers:
			err = stream.SendMsg(&response)
		case <-stream.Context().Done():
			return nil
		}
	}
	return err
}

func (f *fakeEtcd) put(fields map[protowire.Number][]byte) {
	f.revision++
	f.data[string(fields[putKey])] = bytes.Clone(fields[putValue])
	f.revisions[string(fields[putKey])] = f.revision
	pair := appendNumber(appendField(nil, pairKey, fields[putKey]), pairModRevision, f.revision)
	pair = appendField(pair, pairValue, fields[putValue])
	for _, w := range f.watches {
		w <- appendField(f.header(), watchEvents, appendField(nil, eventPair, pair))
	}
}

func (f *fakeEtcd) scan(
	response []byte, fields map[protowire.Number][]byte, numbers map[protowire.Number]uint64,
) []byte {
	start, end := string(fields[rangeKey]), fields[rangeEnd]
	rows := uint64(0)
	for _, k := range slices.Sorted(maps.Keys(f.data)) {
		in := k == start || k >= start && (len(end) == 1 && end[0] == 0 || k < string(end))
		if !in || (numbers[rangeLimit] > 0 && rows == numbers[rangeLimit]) {
			continue
		}
		rows++
		pair := appendField(nil, pairKey, []byte(k))
		pair = appendNumber(pair, pairModRevision, f.revisions[k])
		response = appendField(response, rangeResponsePairs, appendField(pair, pairValue, f.data[k]))
	}
	response = protowire.AppendTag(response, 4, protowire.VarintType)
	return protowire.AppendVarint(response, rows)
}

func openFakeEtcd(t *testing.T) (*Etcd, *fakeEtcd) {
	t.Helper()
	fake := &fakeEtcd{data: map[string][]byte{}, revisions: map[string]uint64{}, calls: map[string]int{}}
	server := grpc.NewServer(grpc.ForceServerCodecV2(rawCodec{}),
		grpc.UnknownServiceHandler(fake.serve))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	running.Go(func() { _ = server.Serve(listener) })
	t.Cleanup(running.Wait)
	t.Cleanup(server.Stop)
	e, err := OpenEtcd(t.Context(), []string{listener.Addr().String()}, 3)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = e.Close() })
	return e, fake
}

func TestEtcdWireFormat(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	e, fake := openFakeEtcd(t)
	if found, err := e.Get(ctx, []byte("a")); found || err != nil {
		t.Errorf("get of a missing key: %v, %v", found, err)
	}
	for _, k := range []string{"a", "b", "c"} {
		if err := e.Put(ctx, []byte(k), []byte("value of "+k)); err != nil {
			t.Fatal(err)
		}
	}
	if string(fake.data["b"]) != "value of b" {
		t.Errorf("stored: %q", fake.data)
	}
	if found, err := e.ReadModifyWrite(ctx, []byte("a"), nil); !found || err != nil {
		t.Errorf("read-modify-write: %v, %v", found, err)
	}
	for limit, want := range map[int]int{1: 1, 2: 2, 9: 2} {
		if rows, err := e.Scan(ctx, []byte("b"), limit); rows != want || err != nil {
			t.Errorf("scan of %d: %d rows, %v", limit, rows, err)
		}
	}
	late, cancelLate := context.WithDeadline(ctx, time.Unix(0, 0))
	defer cancelLate()
	if _, err := e.Get(late, []byte("a")); e.ErrorKind(err) != "timeout" {
		t.Errorf("the error kind of %v is %q", err, e.ErrorKind(err))
	}
}
