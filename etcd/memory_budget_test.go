package etcd

import (
	"context"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/internal/membudget"
	"github.com/flotilla-kv/flotilla/proto/kv"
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
