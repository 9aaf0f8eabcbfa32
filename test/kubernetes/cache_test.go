package kubernetes

import (
	"context"
	"fmt"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	k8stests "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/client-go/tools/cache"
	"k8s.io/utils/clock"
)

// cached is the storage layer behind the watch cache, which an API server uses for almost every
// resource. The cache relies on the endpoint's responses to progress requests.
type cached struct {
	*cacher.CacheDelegator
	s *subject
}

func newCached(t *testing.T, s *subject, key func(string, runtime.Object) (string, error)) *cached {
	t.Helper()
	node := func(obj any) string { return obj.(*example.Pod).Spec.NodeName }
	c, err := cacher.NewCacherFromConfig(cacher.Config{
		Storage:             s.Interface,
		Versioner:           storage.APIObjectVersioner{},
		GroupResource:       pods,
		EventsHistoryWindow: cacher.DefaultEventFreshDuration,
		ResourcePrefix:      "/pods/",
		KeyFunc:             func(o runtime.Object) (string, error) { return key("/pods/", o) },
		GetAttrsFunc: func(o runtime.Object) (labels.Set, fields.Set, error) {
			pod := o.(*example.Pod)
			return pod.Labels, fields.Set{
				"metadata.name": pod.Name, "metadata.namespace": pod.Namespace,
				"spec.nodeName": pod.Spec.NodeName, "status.phase": string(pod.Status.Phase),
				"spec.restartPolicy": string(pod.Spec.RestartPolicy),
			}, nil
		},
		IndexerFuncs: storage.IndexerFuncs{"spec.nodeName": func(o runtime.Object) string { return node(o) }},
		Indexers: &cache.Indexers{
			"f:spec.nodeName":      func(o any) ([]string, error) { return []string{node(o)}, nil },
			"f:metadata.namespace": func(o any) ([]string, error) { return []string{o.(*example.Pod).Namespace}, nil },
		},
		NewFunc:     newPod,
		NewListFunc: newPodList,
		Codec:       s.codec,
		Clock:       clock.RealClock{},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Stop)
	if err := c.Wait(s.ctx); err != nil {
		t.Fatalf("the cache never filled: %v", err)
	}
	d := cacher.NewCacheDelegator(c, s.Interface)
	t.Cleanup(d.Stop)
	return &cached{d, s}
}

// synced delays Create until the cache has the object, because some tests read the cache
// immediately.
type synced struct{ *cached }

func (p synced) Create(ctx context.Context, key string, obj, out runtime.Object, ttl uint64) error {
	if err := p.cached.Create(ctx, key, obj, out, ttl); err != nil {
		return err
	}
	want := out.(*example.Pod).ResourceVersion
	for {
		seen := &example.Pod{}
		err := p.Get(ctx, key, storage.GetOptions{ResourceVersion: "0", IgnoreNotFound: true}, seen)
		if err != nil || seen.ResourceVersion == want {
			return err
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("the cache never received %s: %w", key, ctx.Err())
		case <-time.After(10 * time.Millisecond):
		}
	}
}

func runCachedCase(t *testing.T, name string, f func(context.Context, *testing.T, *cached)) {
	runCase(t, name, func(t *testing.T, s *subject) {
		f(s.ctx, t, newCached(t, s, storage.NamespaceKeyFunc))
	})
}

func TestCache(t *testing.T) {
	runCachedCase(t, "Create", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestCreate(ctx, t, c, c.s.stored)
	})
	runCachedCase(t, "Get", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestGet(ctx, t, c, c.s.advance)
	})
	runCachedCase(t, "ListPaging", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestListPaging(ctx, t, c)
	})
	runCachedCase(t, "ListContinuation", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestListContinuation(ctx, t, c, anyCalls)
	})
	runCachedCase(t, "GetListNonRecursive", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestGetListNonRecursive(ctx, t, c.s.advance, c)
	})
	runCachedCase(t, "GetListRecursivePrefix", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestGetListRecursivePrefix(ctx, t, c)
	})
	runCachedCase(t, "ConsistentList", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestConsistentList(ctx, t, c, c.s.advance, true, true, true)
	})
	runCachedCase(t, "NamespaceScopedList", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestNamespaceScopedList(ctx, t, c)
	})
	runCachedCase(t, "ConditionalDelete", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestConditionalDelete(ctx, t, c)
	})
	runCachedCase(t, "GuaranteedUpdateWithConflict", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestGuaranteedUpdateWithConflict(ctx, t, c)
	})
	runCachedCase(t, "Watch", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestWatch(ctx, t, c)
	})
	runCachedCase(t, "WatchFromNonZero", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestWatchFromNonZero(ctx, t, c)
	})
	runCachedCase(t, "DeleteTriggerWatch", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestDeleteTriggerWatch(ctx, t, c)
	})
	runCachedCase(t, "DelayedWatchDelivery", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestDelayedWatchDelivery(ctx, t, c)
	})
	runCachedCase(t, "WatchDeleteEventObjectHaveLatestRV", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestWatchDeleteEventObjectHaveLatestRV(ctx, t, c, true, false, nil)
	})
	runCachedCase(t, "WatchInitializationSignal", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestWatchInitializationSignal(ctx, t, c)
	})
	runCachedCase(t, "NamespaceScopedWatch", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestNamespaceScopedWatch(ctx, t, c)
	})
	runCase(t, "ClusterScopedWatch", func(t *testing.T, s *subject) {
		k8stests.RunTestClusterScopedWatch(s.ctx, t, newCached(t, s, storage.NoNamespaceKeyFunc))
	})
	runCachedCase(t, "WatchDispatchBookmarkEvents", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestWatchDispatchBookmarkEvents(ctx, t, c, true)
	})
	runCachedCase(t, "WatchBookmarksWithCorrectResourceVersion", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunTestOptionalWatchBookmarksWithCorrectResourceVersion(ctx, t, c)
	})
	runCachedCase(t, "WatchSemanticInitialEventsExtended", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunWatchSemanticInitialEventsExtended(ctx, t, synced{c})
	})
	runCachedCase(t, "WatchListMatchSingle", func(ctx context.Context, t *testing.T, c *cached) {
		k8stests.RunWatchListMatchSingle(ctx, t, synced{c})
	})
}
