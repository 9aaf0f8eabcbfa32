package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	"k8s.io/apimachinery/pkg/api/apitesting"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	k8stests "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/utils/clock"
)

// marker is the prefix of every stored value, which the tests check.
const marker = "test!"

var (
	unique = fmt.Sprint(time.Now().UnixNano())
	scheme = runtime.NewScheme()
	codecs = serializer.NewCodecFactory(scheme)
)

// runCase runs one test case with its own store.
func runCase(t *testing.T, name string, f func(*testing.T, *subject)) {
	t.Run(name, func(t *testing.T) { f(t, newSubject(t)) })
}

// subject is an API server's storage layer, connected to the endpoint. Each subject has its own
// prefix, so the endpoint need not be empty.
type subject struct {
	storage.Interface
	ctx         context.Context
	client      *kubernetes.Client
	lists       *k8stests.KubernetesRecorder
	codec       runtime.Codec
	prefix      string
	transformer *swappable
	sizes       func() error // enables object size estimation
}

func newClient(t *testing.T) *kubernetes.Client {
	client, err := kubernetes.New(clientv3.Config{
		Endpoints:   endpoints,
		DialTimeout: 5 * time.Second,
		Logger:      zap.NewNop(),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func newSubject(t *testing.T) *subject {
	client := newClient(t)
	s := &subject{
		client: client,
		lists:  k8stests.NewKubernetesRecorder(client.Kubernetes),
		codec:  apitesting.TestCodec(codecs, examplev1.SchemeGroupVersion),
		prefix: "/judge/" + unique + "/" + strings.ReplaceAll(t.Name(), "=", "-") + "/",
	}
	// The KV recorder also reports streamed lists to the list recorder.
	client.KV = k8stests.NewKVRecorder(client.KV, s.lists)
	client.Kubernetes = s.lists
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	t.Cleanup(cancel)
	s.ctx = ctx
	// A key left over from this test would expire during the next one, and some tests require that
	// the revision does not change.
	t.Cleanup(func() {
		_, _ = client.KV.Delete(context.Background(), s.prefix, clientv3.WithPrefix())
	})
	s.transformer = newSwappable()

	compactor := etcd3.NewCompactor(client.Client, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)
	leases := etcd3.NewDefaultLeaseManagerConfig()
	leases.ReuseDurationSeconds = 1
	versioner := storage.APIObjectVersioner{}
	store, err := etcd3.New(client, compactor, s.codec, newPod, newPodList,
		k8stests.PodReverseKeyFunc("/pods", true), s.prefix, "/pods/", pods, s.transformer, leases,
		etcd3.NewDefaultDecoder(s.codec, versioner), versioner)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(store.Close)
	s.Interface = store
	s.sizes = func() error {
		return store.EnableResourceSizeEstimation(func(ctx context.Context) ([]string, error) {
			r, err := client.KV.Get(ctx, s.prefix+"pods/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
			if err != nil {
				return nil, err
			}
			var keys []string
			for _, kv := range r.Kvs {
				keys = append(keys, string(kv.Key))
			}
			return keys, nil
		})
	}
	return s
}

func newPod() runtime.Object     { return &example.Pod{} }
func newPodList() runtime.Object { return &example.PodList{} }

// Get removes the subject's prefix from the key in an error, because the tests expect no prefix.
func (s *subject) Get(ctx context.Context, key string, opts storage.GetOptions, out runtime.Object) error {
	err := s.Interface.Get(ctx, key, opts, out)
	if e, ok := errors.AsType[*storage.StorageError](err); ok {
		e.Key = strings.TrimPrefix(e.Key, strings.TrimSuffix(s.prefix, "/"))
	}
	return err
}

// stored checks the raw value stored under an object's key.
func (s *subject) stored(ctx context.Context, t *testing.T, key string) {
	t.Helper()
	full := s.prefix + strings.TrimPrefix(key, "/")
	r, err := s.client.KV.Get(ctx, full)
	if err != nil || len(r.Kvs) != 1 {
		t.Fatalf("get %s: %v, %v", full, r, err)
	}
	raw, ok := strings.CutPrefix(string(r.Kvs[0].Value), marker)
	if !ok {
		t.Fatalf("%s does not begin with %q", full, marker)
	}
	obj, err := runtime.Decode(s.codec, []byte(raw))
	if err != nil {
		t.Fatal(err)
	}
	if pod := obj.(*example.Pod); pod.ResourceVersion != "" || pod.SelfLink != "" {
		t.Errorf("stored with resource version %q and link %q", pod.ResourceVersion, pod.SelfLink)
	}
}

// advance increments the store's revision with an unrelated write.
func (s *subject) advance(ctx context.Context, t *testing.T) int64 {
	r, err := s.client.KV.Put(ctx, "/judge/"+unique+"/elsewhere", "x")
	if err != nil {
		t.Fatal(err)
	}
	return r.Header.Revision
}

// compact runs the API server's periodic compaction immediately, and waits until the storage layer
// has observed it.
func (s *subject) compact(ctx context.Context, t *testing.T, version string) {
	t.Helper()
	rv, err := s.Versioner().ParseResourceVersion(version)
	if err != nil {
		t.Fatal(err)
	}
	var round, compacted int64
	for compacted != int64(rv) {
		// The first attempt discovers the endpoint's current compaction round.
		if round, _, compacted, err = etcd3.Compact(ctx, s.client.Client, round, int64(rv)); err != nil {
			t.Fatal(err)
		}
	}
	for s.CompactRevision() != int64(rv) {
		select {
		case <-ctx.Done():
			t.Fatalf("the store never observed the compaction at %d; it is at %d", rv, s.CompactRevision())
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// swappable is a transformer whose implementation can be replaced while the store runs, as some
// tests require.
type swappable struct {
	first   *k8stests.PrefixTransformer
	current atomic.Pointer[value.Transformer]
}

func newSwappable() *swappable {
	e := &swappable{first: k8stests.NewPrefixTransformer([]byte(marker), false)}
	e.set(e.first)
	return e
}

func (e *swappable) set(t value.Transformer) { e.current.Store(&t) }

func (e *swappable) TransformFromStorage(
	ctx context.Context, data []byte, c value.Context,
) ([]byte, bool, error) {
	return (*e.current.Load()).TransformFromStorage(ctx, data, c)
}

func (e *swappable) TransformToStorage(ctx context.Context, data []byte, c value.Context) ([]byte, error) {
	return (*e.current.Load()).TransformToStorage(ctx, data, c)
}

// UnderlyingStorage is required by the tests. A subject has no cache to bypass.
func (s *subject) UnderlyingStorage() storage.Interface { return s.Interface }

// UpdatePrefixTransformer is required by the tests. It returns a function that undoes the change.
func (s *subject) UpdatePrefixTransformer(modify k8stests.PrefixTransformerModifier) func() {
	s.transformer.set(modify(k8stests.NewPrefixTransformer([]byte(marker), false)))
	return func() { s.transformer.set(s.transformer.first) }
}
