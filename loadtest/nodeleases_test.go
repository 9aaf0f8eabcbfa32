package loadtest

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestNodeLeasesAreRenewedInTurnWithOneRequest(t *testing.T) {
	t.Parallel()
	c := testConfig(t, NodeLeasesWorkload)
	c.Duration, c.Operations, c.Clients, c.Records, c.ValueSize = 0, 20, 1, 10, 64
	c.Watch = WatchConfig{Watchers: 3, Connections: 3}
	if _, err := Run(t.Context(), c, &fakeStore{}, &silent{}); !errors.Is(err, errNeedsEtcd) {
		t.Errorf("a store without the etcd API: %v", err)
	}
	e, fake := openFakeEtcd(t)
	if _, _, err := Load(t.Context(), c, 0, e, &silent{}); err != nil {
		t.Fatal(err)
	}
	r, err := Run(t.Context(), c, e, &silent{})
	if err != nil || r.Total.Errors != 0 || r.Watch.Delivered != 3*20 {
		t.Fatalf("%+v, %v", r, err)
	}
	fake.mu.Lock()
	defer fake.mu.Unlock()
	if fake.calls[etcdTxn] != 20 || fake.prevKVWatches != 3 {
		t.Errorf("calls %v; %d watches with prev_kv", fake.calls, fake.prevKVWatches)
	}
	for key, revision := range fake.revisions {
		if revision <= 20 {
			t.Errorf("the last round did not renew %s, which has revision %d", key, revision)
		}
	}
}

func TestNodeLeasesRetryAConflictAndCompact(t *testing.T) {
	t.Parallel()
	e, fake := openFakeEtcd(t)
	l, err := openNodeLeases(t.Context(), e, []byte("a"), []byte("b"))
	if err == nil {
		err = e.Put(t.Context(), []byte("a"), []byte("from another client"))
	}
	if err != nil {
		t.Fatal(err)
	}
	if v, err := l.PutVersion(t.Context(), []byte("a"), []byte("renewed")); v != 2 || err != nil {
		t.Fatalf("revision %d, %v", v, err)
	}
	ctx, stop := context.WithCancel(t.Context())
	var group sync.WaitGroup
	defer group.Wait()
	defer stop()
	group.Go(func() {
		if _, err := l.compactEvery(ctx, time.Millisecond); err != nil {
			t.Error(err)
		}
	})
	wait.For(t, "a compaction to revision 2", func() bool {
		fake.mu.Lock()
		defer fake.mu.Unlock()
		return fake.compacted == 2
	})
}
