package etcd

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"weak"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// limitChecker counts the writes that a leader would refuse for the size of their response.
type limitChecker struct {
	*memory
	refused atomic.Int64
}

func (b *limitChecker) Do(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	resp, err := b.memory.Do(ctx, r)
	if err == nil && r.Verb == kv.VerbRun && resp.DataBytes() > int(r.ResponseLimit) {
		b.refused.Add(1)
	}
	return resp, err
}

func TestAPutDoesNotWaitForTheMemoryOfAPreviousValueOfItsSize(t *testing.T) {
	t.Parallel()
	backend := &limitChecker{memory: newMemory()}
	s := serve(t, backend.memory)
	s.cfg.Backend = backend
	s.cfg.Memory.ConnOf(t.Context()).Claim(membudget.Call).Add(s.cfg.Memory.Stats().Limit)
	for _, size := range []int{100 << 10, 100 << 10, 1 << 20, 1 << 20} {
		call := s.beginMemory(t.Context())
		_, err := s.Put(call, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, size), PrevKv: true})
		call.end()
		if n := backend.refused.Load(); err != nil || n > 0 {
			t.Fatalf("a put of %d bytes was refused %d times: %v", size, n, err)
		}
	}
}

// largeResponder refuses writes until they allow a response of the needed size.
type largeResponder struct {
	*memory
	needed  int
	encoded chan weak.Pointer[byte] // the refused requests
}

func (b *largeResponder) Do(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	if r.Verb != kv.VerbRun || int(r.ResponseLimit) >= b.needed {
		return b.memory.Do(ctx, r)
	}
	b.encoded <- weak.Make(&r.Value[0])
	return &kv.Response{Code: kv.CodeTooLarge, More: true, Count: uint32(b.needed)}, nil
}

func TestAWriteThatWaitsForMemoryKeepsNoEncodedCopy(t *testing.T) {
	t.Parallel()
	backend := &largeResponder{newMemory(), 20 << 20, make(chan weak.Pointer[byte], 1)}
	s := serve(t, backend.memory)
	s.cfg.Backend = backend
	others := s.cfg.Memory.ConnOf(t.Context()).Claim(membudget.Call)
	others.Add(s.cfg.Memory.Stats().Limit)
	done := make(chan error, 1)
	var put sync.WaitGroup
	defer put.Wait()
	put.Go(func() {
		call := s.beginMemory(t.Context())
		defer call.end()
		_, err := s.Put(call, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 1<<20)})
		done <- err
	})
	wait.For(t, "the put to wait", func() bool { return s.cfg.Memory.Stats().Waiting > 0 })
	if runtime.GC(); (<-backend.encoded).Value() != nil {
		t.Error("the encoded request is still reachable")
	}
	others.Release()
	if err := <-done; err != nil {
		t.Error(err)
	}
}
